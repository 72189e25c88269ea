//! Leads the connections between etcd members through the proxy of their pair.
//!
//! All members reach a member at the one URL that it advertises, but a one-way cut needs a proxy for
//! each ordered pair. So the advertised address is a *switch*. It reads the first request of a
//! connection, in which a member names its own URL, and relays the connection to that member's
//! proxy.
//!
//! Health probes and questions for the version name no sender. They go to the member directly, and
//! the switch makes their connections close afterwards. Otherwise etcd could reuse such a
//! connection for Raft messages, and bypass a cut.

use std::io;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

/// The header in which a member names its URL.
const SENDER_HEADER: &str = "x-peerurls";
const END_OF_HEAD: &[u8] = b"\r\n\r\n";
const MAX_HEAD_BYTES: usize = 16 << 10;

/// Where the connections to one member go.
pub(super) struct Routes {
    /// The advertised URL of each other member, and the HOST:PORT of its proxy.
    pub by_sender: Vec<(String, String)>,
    /// The HOST:PORT on which the member listens.
    pub direct: String,
}

/// The switch of one member. Dropping it closes its connections.
pub(super) struct Switch(JoinHandle<()>);

impl Switch {
    pub(super) async fn start(address: &str, routes: Routes) -> io::Result<Switch> {
        let listener = TcpListener::bind(address).await?;
        let routes = Arc::new(routes);
        Ok(Switch(tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((connection, _)) = listener.accept().await {
                // A failed relay closes its connection, and etcd opens another.
                while connections.try_join_next().is_some() {}
                connections.spawn(relay(connection, Arc::clone(&routes)));
            }
        })))
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn relay(mut sender: TcpStream, routes: Arc<Routes>) -> io::Result<()> {
    let (mut received, head_bytes) = read_head(&mut sender).await?;
    let head = String::from_utf8_lossy(&received[..head_bytes]).into_owned();
    let address = match routes.proxy_for(&head) {
        Some(proxy) => proxy,
        None => {
            received.splice(head_bytes..head_bytes, *b"\r\nConnection: close");
            &routes.direct
        }
    };

    let mut receiver = TcpStream::connect(address).await?;
    sender.set_nodelay(true)?;
    receiver.set_nodelay(true)?;
    receiver.write_all(&received).await?;
    copy_bidirectional(&mut sender, &mut receiver).await?;
    Ok(())
}

/// Reads at least the head of a request. Returns the bytes, and the place where its last header
/// ends.
async fn read_head(sender: &mut TcpStream) -> io::Result<(Vec<u8>, usize)> {
    let mut received = Vec::with_capacity(1 << 10);
    loop {
        let mut places = received.windows(END_OF_HEAD.len());
        if let Some(end) = places.position(|bytes| bytes == END_OF_HEAD) {
            return Ok((received, end));
        }
        if received.len() > MAX_HEAD_BYTES || sender.read_buf(&mut received).await? == 0 {
            return Err(io::Error::other("the connection has no HTTP request"));
        }
    }
}

impl Routes {
    /// The proxy of the member that the head of a request names.
    fn proxy_for(&self, head: &str) -> Option<&String> {
        let mut headers = head.lines().filter_map(|line| line.split_once(':'));
        let (_, sender) = headers.find(|(name, _)| name.eq_ignore_ascii_case(SENDER_HEADER))?;
        let route = self.by_sender.iter().find(|(url, _)| url == sender.trim());
        route.map(|(_, proxy)| proxy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ports::free_address;

    /// Sends `request` to `address`, and returns all that arrives at `target`.
    async fn relayed(address: &str, request: &str, target: &TcpListener) -> String {
        let mut sender = TcpStream::connect(address).await.unwrap();
        sender.write_all(request.as_bytes()).await.unwrap();
        sender.shutdown().await.unwrap();
        let accepted = tokio::time::timeout(crate::LIMIT, target.accept()).await;
        let (mut receiver, _) = accepted.expect("the request goes there").unwrap();
        let mut arrived = String::new();
        receiver.read_to_string(&mut arrived).await.unwrap();
        arrived
    }

    #[tokio::test]
    async fn a_member_goes_through_its_proxy_and_a_probe_cannot_keep_its_connection() {
        let listen = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (first, second, direct) = (listen().await, listen().await, listen().await);
        let address_of = |listener: &TcpListener| listener.local_addr().unwrap().to_string();
        let routes = Routes {
            by_sender: vec![
                ("http://e:1".to_owned(), address_of(&first)),
                ("http://e:12".to_owned(), address_of(&second)),
            ],
            direct: address_of(&direct),
        };
        let address = free_address().unwrap();
        let _switch = Switch::start(&address, routes).await.unwrap();

        let message = "POST /raft HTTP/1.1\r\nX-Peerurls: http://e:12\r\nHost: h\r\n\r\nbody";
        assert_eq!(relayed(&address, message, &second).await, message);
        assert_eq!(
            relayed(&address, "GET /version HTTP/1.1\r\n\r\n", &direct).await,
            "GET /version HTTP/1.1\r\nConnection: close\r\n\r\n"
        );
    }
}
