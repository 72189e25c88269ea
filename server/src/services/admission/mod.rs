//! The connections that a node takes, within its limit of open files.
//!
//! A process that may open no more files cannot begin a segment of its journal and cannot reach the other nodes: its
//! consensus stands still. So the last descriptors are kept for that, and connections get the others. The system gives each new
//! file the lowest number that is free: the number of a connection says how many files are open at least.
//!
//! | the number of a new connection | what happens |
//! | --- | --- |
//! | below the limit by more than is kept | it is taken |
//! | above that | it is taken, and the connection that has had no request for longest is closed |
//! | the same, and every other one has a request under way | it is taken for the other nodes and for `calamus cluster`; other requests on it are refused |
//! | nearly the limit | it is closed |
//!
//! A connection is never closed while a request is under way on it, a watch included, or if it is from another node. A client whose
//! idle connection is closed opens another one with its next request.

mod requests;
mod socket;

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::Stream;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::{TcpListener, TcpStream};

pub use requests::Counted;
pub use socket::Socket;

/// Below this limit of open files a node says so at its start.
const LOW: u64 = 4096;
/// What is kept is a quarter of the limit, but neither less nor more than this, and never more than half.
const KEPT: std::ops::RangeInclusive<u64> = 96..=512;
/// So many are not kept, however low the limit is: the node's own files, and a few connections.
const NEVER_KEPT: u64 = 32;
/// The pause after a connection could not be accepted.
const PAUSE: Duration = Duration::from_millis(100);
/// How often it is said that files are short.
const SAY_AGAIN: Duration = Duration::from_secs(600);

/// Raises the number of files that this process may open to what the system lets it have, and returns it.
pub fn raise_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        // Some systems take no more than this, whatever they say.
        let most = [limit.maximum, Some(10_240)];
        let _ = most.into_iter().find(|most| {
            most.is_none_or(|most| limit.current.is_some_and(|now| now < most))
                && setrlimit(Resource::Nofile, Rlimit { current: *most, maximum: limit.maximum }).is_ok()
        });
    }
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Says that a limit is low.
pub fn warn_of_limit(limit: u64) {
    if limit < LOW {
        tracing::warn!(
            limit,
            "this process may open few files, and each connection is one: raise the hard limit (`LimitNOFILE=65536` of \
             systemd, `ulimit -Hn`)"
        );
    }
}

/// All connections of a node.
#[derive(Clone)]
pub struct Connections {
    all: Arc<All>,
}

struct All {
    began: Instant,
    /// Numbers of files from here on are for the node itself.
    kept_from: u64,
    /// No connection gets a number from here on.
    closed_from: u64,
    open: Mutex<Open>,
    /// Attempts to accept a connection that failed since the last look.
    failed_accepts: AtomicU64,
}

#[derive(Default)]
struct Open {
    by_id: HashMap<u64, Arc<Connection>>,
    last_id: u64,
    /// How many connections there were when the last one came that was one too many.
    too_many: usize,
    said: Option<Instant>,
}

/// One connection.
pub struct Connection {
    id: u64,
    all: Weak<All>,
    /// Requests whose answers are not complete.
    requests: AtomicUsize,
    /// When the last one ended, in milliseconds of `All::began`.
    used: AtomicU64,
    /// Another node is at the other end.
    is_peer: AtomicBool,
    /// It came when no other one could be closed.
    came_last: bool,
    closes: AtomicBool,
    reader: AtomicWaker,
}

impl Connections {
    /// None yet, in a process that may open so many files.
    #[must_use]
    pub fn new(limit: u64) -> Connections {
        let kept = (limit / 4).clamp(*KEPT.start(), *KEPT.end()).min(limit / 2).min(limit.saturating_sub(NEVER_KEPT));
        Connections::within(limit - kept, limit - kept / 2)
    }

    fn within(kept_from: u64, closed_from: u64) -> Connections {
        let all = All {
            began: Instant::now(),
            kept_from,
            closed_from,
            open: Mutex::default(),
            failed_accepts: AtomicU64::new(0),
        };
        Connections { all: Arc::new(all) }
    }

    /// The connections that come to `listener`, for as long as it is asked for them.
    pub fn accept(self, listener: TcpListener) -> impl Stream<Item = io::Result<Socket>> {
        futures::stream::unfold((self, listener), async |(connections, listener)| {
            loop {
                match listener.accept().await {
                    Ok((stream, _)) => {
                        if let Some(socket) = connections.admit(stream).await {
                            return Some((Ok(socket), (connections, listener)));
                        }
                    }
                    // The other end gave up while it waited.
                    Err(error) if matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::Interrupted) => {}
                    Err(error) => {
                        connections.all.failed_accepts.fetch_add(1, Ordering::Relaxed);
                        connections.make_room(&error);
                        tokio::time::sleep(PAUSE).await;
                    }
                }
            }
        })
    }

    /// Returns once connections could not be accepted for half of a second: the machine is out of files, or the limit was lowered.
    pub(crate) async fn unable_to_accept(&self) {
        loop {
            self.all.failed_accepts.store(0, Ordering::Relaxed);
            tokio::time::sleep(10 * PAUSE).await;
            if self.all.failed_accepts.load(Ordering::Relaxed) >= 5 {
                return;
            }
        }
    }

    /// Takes a connection, if there is a descriptor to spare for it.
    async fn admit(&self, stream: TcpStream) -> Option<Socket> {
        let number = u64::try_from(stream.as_raw_fd()).unwrap_or(0);
        let mut has_room = true;
        if number >= self.all.kept_from {
            has_room = self.make_room(&"the limit of open files is near");
            // What is closed has to be let go before the next one comes.
            tokio::task::yield_now().await;
        }
        if number >= self.all.closed_from {
            return None;
        }
        let _ = stream.set_nodelay(true);
        Some(Socket::new(stream, self.all.add(!has_room)))
    }

    /// Closes idle connections, those that were idle for longest first: one, or a hundredth of many. Says why, from time to time.
    fn make_room(&self, why: &dyn std::fmt::Display) -> bool {
        let mut open = self.all.open.lock();
        open.too_many = open.by_id.len();
        let mut idle: Vec<_> = open.by_id.values().filter(|one| one.is_idle()).collect();
        idle.sort_unstable_by_key(|one| one.used.load(Ordering::Relaxed));
        idle.truncate(1 + open.by_id.len() / 100);
        for one in &idle {
            one.close();
        }
        let found = !idle.is_empty();
        if open.said.is_none_or(|said| said.elapsed() > SAY_AGAIN) {
            open.said = Some(Instant::now());
            tracing::warn!(
                connections = open.too_many,
                %why,
                "too many connections: the node closes those that are idle; raise the limit of open files (`LimitNOFILE=` of \
                 systemd, `ulimit -Hn`), or look for a program that opens connections and does not close them"
            );
        }
        found
    }
}

impl All {
    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn add(self: &Arc<Self>, came_last: bool) -> Arc<Connection> {
        let mut open = self.open.lock();
        open.last_id += 1;
        let connection = Arc::new(Connection {
            id: open.last_id,
            all: Arc::downgrade(self),
            requests: AtomicUsize::new(0),
            used: AtomicU64::new(self.now()),
            is_peer: AtomicBool::new(false),
            came_last,
            closes: AtomicBool::new(false),
            reader: AtomicWaker::new(),
        });
        open.by_id.insert(connection.id, Arc::clone(&connection));
        connection
    }
}

impl Connection {
    fn is_idle(&self) -> bool {
        self.requests.load(Ordering::Acquire) == 0
            && !self.is_peer.load(Ordering::Relaxed)
            && !self.closes.load(Ordering::Relaxed)
    }

    /// Lets whoever reads from it find its end.
    fn close(&self) {
        self.closes.store(true, Ordering::Release);
        self.reader.wake();
    }

    /// Whether there is still no descriptor for it but those that are kept.
    fn is_one_too_many(&self) -> bool {
        self.came_last
            && self.all.upgrade().is_some_and(|all| {
                let open = all.open.lock();
                open.by_id.len() > open.too_many
            })
    }

    fn ended(&self) {
        if let Some(all) = self.all.upgrade() {
            all.open.lock().by_id.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use tokio::io::AsyncReadExt;
    use tonic::transport::server::Connected;

    use super::requests::Request;
    use super::*;

    async fn listener() -> (TcpListener, std::net::SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        (listener, address)
    }

    #[tokio::test]
    async fn without_descriptors_the_connection_that_was_idle_for_longest_goes() {
        let connections = Connections::within(0, u64::MAX);
        let taken: Vec<_> = [3, 1, 4, 2]
            .into_iter()
            .map(|used| {
                let connection = connections.all.add(false);
                connection.used.store(used, Ordering::Relaxed);
                connection
            })
            .collect();
        taken[1].is_peer.store(true, Ordering::Relaxed);
        let busy = Request::begin(&taken[3]);
        let closed = || taken.iter().map(|one| one.closes.load(Ordering::Relaxed)).collect::<Vec<_>>();

        let (listener, address) = listener().await;
        let mut incoming = Box::pin(connections.clone().accept(listener));
        let _client = TcpStream::connect(address).await.unwrap();
        let mut socket = incoming.next().await.unwrap().unwrap();
        assert_eq!(closed(), [true, false, false, false], "another node and a request under way stay");
        drop(busy);
        taken[3].used.store(6, Ordering::Relaxed);
        socket.connect_info().used.store(5, Ordering::Relaxed);
        assert!(connections.make_room(&"test") && connections.make_room(&"test"));
        assert_eq!(closed(), [true, false, true, false], "the new one was used before the last of them");
        assert!(connections.make_room(&"test") && !connections.make_room(&"test"));
        assert_eq!(socket.read(&mut [0]).await.unwrap(), 0, "who reads from it finds its end");
    }

    #[tokio::test]
    async fn a_connection_for_which_none_can_go_is_for_other_nodes_and_operators_until_one_goes() {
        let connections = Connections::within(0, u64::MAX);
        let (listener, address) = listener().await;
        let mut incoming = Box::pin(connections.clone().accept(listener));
        let other = Socket::new(TcpStream::connect(address).await.unwrap(), connections.all.add(false));
        let _busy = Request::begin(&other.connect_info());
        let socket = incoming.next().await.unwrap().unwrap();
        assert!(socket.connect_info().is_one_too_many());
        drop(other);
        assert!(!socket.connect_info().is_one_too_many());
    }

    #[tokio::test]
    async fn at_the_limit_a_new_connection_is_closed() {
        let (listener, address) = listener().await;
        let mut incoming = Box::pin(Connections::within(0, 0).accept(listener));
        let mut client = TcpStream::connect(address).await.unwrap();
        let mut byte = [0];
        tokio::select! {
            _ = incoming.next() => panic!("it is taken"),
            end = client.read(&mut byte) => assert!(matches!(end, Ok(0) | Err(_))),
        }
    }

    #[test]
    fn what_is_kept_leaves_something_for_connections() {
        for limit in [64, 256, 1024, 65_536, u64::MAX] {
            let all = Connections::new(limit).all;
            assert!(
                all.kept_from >= limit / 2 && all.kept_from < all.closed_from && all.closed_from < limit,
                "{limit}"
            );
        }
    }
}
