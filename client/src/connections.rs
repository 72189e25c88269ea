//! Connections to nodes: made when first needed, kept, and dropped when they proved bad.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::ranges_client::RangesClient;
use calamus_proto::v1::watch_client::WatchClient;
use calamus_proto::{CLUSTER_METADATA, MAX_MESSAGE_BYTES};
use futures::FutureExt;
use tokio::sync::OnceCell;
use tonic::Request;
use tonic::codegen::Service;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};

use crate::retry::Refusal;

/// Pings on a connection find a node that hangs or is cut off; a node under full load still answers in this time.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// So that a value of megabytes does not wait for window updates. Also what a scan that is taken slowly holds in memory.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// The most that there may be. What a stream has received and the application has not taken counts against it: a smaller one
/// would let a few slow scans hold up every other answer. The peer gets new room when half of it is used up.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// So many scans share a connection with the other calls. Further ones get connections of their own.
const SHARED_SCANS: usize = 64;
const _: () = assert!(SHARED_SCANS as u32 * STREAM_WINDOW_BYTES < CONNECTION_WINDOW_BYTES / 2);

#[derive(Debug, Default)]
struct Slot {
    channel: OnceCell<Channel>,
    /// Cloned by each scan that runs on the channel.
    scans: Arc<()>,
}

/// One connection to one node.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub address: String,
    channel: Channel,
    slot: Arc<Slot>,
    cluster: Option<MetadataValue<Ascii>>,
}

/// A scan that runs; to be kept as long as it does.
#[derive(Debug)]
pub(crate) struct RunningScan {
    _shares: Option<Arc<()>>,
}

fn kv(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES).max_encoding_message_size(MAX_MESSAGE_BYTES)
}

impl Node {
    pub fn kv(&self) -> KvClient<Channel> {
        kv(self.channel.clone())
    }

    pub fn ranges(&self) -> RangesClient<Channel> {
        RangesClient::new(self.channel.clone())
    }

    pub fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// The message as a request to this client's cluster and no other, if that is known.
    pub fn ours<T>(&self, message: T) -> Request<T> {
        named(message, self.cluster.as_ref())
    }
}

/// Whether the task behind a connection is gone, with the runtime in which it was made: programs that are not async use one for
/// each call.
fn has_lost_its_runtime(mut channel: Channel) -> bool {
    poll_fn(|context| channel.poll_ready(context)).now_or_never().is_some_and(|ready| ready.is_err())
}

fn named<T>(message: T, cluster: Option<&MetadataValue<Ascii>>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(cluster) = cluster {
        request.metadata_mut().insert(CLUSTER_METADATA, cluster.clone());
    }
    request
}

/// The connections of a client, by address.
#[derive(Debug)]
pub(crate) struct Nodes {
    connect_timeout: Duration,
    per_node: usize,
    next: AtomicUsize,
    open: Mutex<HashMap<String, Vec<Arc<Slot>>>>,
    cluster: OnceLock<MetadataValue<Ascii>>,
}

impl Nodes {
    /// # Panics
    /// If `per_node` is 0.
    pub fn new(connect_timeout: Duration, per_node: usize) -> Nodes {
        assert!(per_node > 0, "a node needs at least one connection");
        let (next, open, cluster) = (AtomicUsize::new(0), Mutex::default(), OnceLock::new());
        Nodes { connect_timeout, per_node, next, open, cluster }
    }

    /// From here on each request says that it is for this cluster. Only the first one that is named counts.
    pub fn belong_to(&self, cluster_id: &str) {
        if let Ok(value) = cluster_id.parse() {
            let _ = self.cluster.set(value);
        }
    }

    /// A connection to the node at this address (HOST:PORT). Callers that wait for the same connection share one attempt.
    pub async fn connect(&self, address: &str) -> Result<Node, Refusal> {
        let node = self.connect_once(address).await?;
        if !has_lost_its_runtime(node.channel.clone()) {
            return Ok(node);
        }
        self.forget(&node);
        self.connect_once(address).await
    }

    async fn connect_once(&self, address: &str) -> Result<Node, Refusal> {
        let slot = {
            let mut open = self.open.lock().expect("no panic while held");
            let slots = open.entry(address.to_owned()).or_default();
            slots.resize_with(self.per_node, Arc::default);
            slots[self.next.fetch_add(1, Ordering::Relaxed) % self.per_node].clone()
        };
        let channel = slot.channel.get_or_try_init(|| self.dial(address)).await?.clone();
        Ok(Node { address: address.to_owned(), channel, slot, cluster: self.cluster.get().cloned() })
    }

    /// Whether there is a connection to another node than this one.
    pub fn has_other_than(&self, address: &str) -> bool {
        let open = self.open.lock().expect("no panic while held");
        open.iter().any(|(other, slots)| other != address && slots.iter().any(|slot| slot.channel.initialized()))
    }

    /// A connection for a scan, which is taken as slowly as may be.
    pub async fn for_scan(&self, node: &Node) -> Result<(KvClient<Channel>, RunningScan), Refusal> {
        let shares = node.slot.scans.clone();
        // The slot's own, and this one.
        if Arc::strong_count(&shares) <= 1 + SHARED_SCANS {
            return Ok((node.kv(), RunningScan { _shares: Some(shares) }));
        }
        Ok((kv(self.dial(&node.address).await?), RunningScan { _shares: None }))
    }

    /// A client on a connection that no other call shares: for a stream that is taken as slowly as may be. It ends with its last
    /// stream.
    pub async fn connect_apart(&self, address: &str) -> Result<WatchClient<Channel>, Refusal> {
        Ok(WatchClient::new(self.dial(address).await?).max_decoding_message_size(MAX_MESSAGE_BYTES))
    }

    /// As [`Node::ours`].
    pub fn ours<T>(&self, message: T) -> Request<T> {
        named(message, self.cluster.get())
    }

    async fn dial(&self, address: &str) -> Result<Channel, Refusal> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|e| Refusal::unreachable(address, &e))?
            .connect_timeout(self.connect_timeout)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        // Connected here and not at the first call: so a failure is known to be one in which nothing was sent.
        endpoint.connect().await.map_err(|e| Refusal::unreachable(address, &e))
    }

    /// Forgets a connection that proved bad; one that was made since is kept.
    pub fn forget(&self, node: &Node) {
        let mut open = self.open.lock().expect("no panic while held");
        if let Some(slots) = open.get_mut(&node.address) {
            for slot in slots.iter_mut().filter(|slot| Arc::ptr_eq(slot, &node.slot)) {
                *slot = Arc::default();
            }
        }
    }
}
