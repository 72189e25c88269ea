//! Finds out whether large packets pass between this node and another, in both directions.
//!
//! A *large ping* is a `Meet` with padding, which the answer repeats. An older release repeats
//! nothing, so only the way there is tested. The ping has a new connection, because a packet that
//! never arrives blocks all that follows it. It is sent only when something else has stalled.
//!
//! A new connection can also fail for reasons that have nothing to do with sizes: the other machine is
//! off, or its name cannot be resolved. So a bare TCP connection accompanies each ping. A small call
//! would not do, because the handshake of TLS has large packets.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use calamus_proto::raft::v1 as wire;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tonic::Request;
use tonic::metadata::MetadataMap;

use super::client_on;
use super::connections::Connector;

const PADDING_METADATA: &str = "calamus-padding";
/// More than a jumbo frame, and less than the 16 KiB that hyper allows for all headers.
const PADDING_BYTES: usize = 10_000;
/// HPACK's Huffman code has eight bits for this letter, so the padding does not shrink.
const PADDING_LETTER: &str = "X";
/// A ping that has returned also answers the callers that ask within this time.
const REUSE_LIMIT: Duration = Duration::from_millis(200);

/// What has become of a large ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Echo {
    Returned,
    /// The call has failed in time, which says nothing about its size.
    Refused,
    /// The ping has not returned in time, although the machine accepts connections.
    Missing,
    /// Not even a connection was made in time.
    Unconnected,
}

/// The large pings to one node. All databases that share connections share one ping at a time.
#[derive(Default)]
pub(crate) struct LargePings {
    returned_at: Mutex<Option<Instant>>,
    /// Whether the bare connection of the latest ping was made.
    is_connected: AtomicBool,
}

impl LargePings {
    pub(crate) async fn send(&self, connector: &Connector, address: &str, limit: Duration) -> Echo {
        let mut connector = connector.clone();
        // A connection attempt that times out must count as missing.
        connector.connect_limit = limit * 2;
        let sending = async {
            let mut returned_at = self.returned_at.lock().await;
            if returned_at.is_some_and(|at| at.elapsed() < REUSE_LIMIT) {
                return Echo::Returned;
            }
            let echo = tokio::select! {
                echo = ping(&connector, address) => echo,
                never = self.try_connection(address, limit * 3 / 4) => match never {},
            };
            if echo == Echo::Returned {
                *returned_at = Some(Instant::now());
            }
            echo
        };
        match timeout(limit, sending).await {
            Ok(echo) => echo,
            Err(_) if self.is_connected.load(Ordering::Relaxed) => Echo::Missing,
            Err(_) => Echo::Unconnected,
        }
    }

    /// Until this has its result, that of the connection before still counts.
    async fn try_connection(&self, address: &str, limit: Duration) -> ! {
        let connection = timeout(limit, TcpStream::connect(address)).await;
        let is_connected = matches!(connection, Ok(Ok(_)));
        drop(connection);
        self.is_connected.store(is_connected, Ordering::Relaxed);
        std::future::pending().await
    }
}

async fn ping(connector: &Connector, address: &str) -> Echo {
    let Ok(channel) = connector.connect(address) else {
        return Echo::Refused;
    };
    let mut request = Request::new(wire::MeetRequest {
        envelope: Some(connector.envelope.clone()),
        addresses: Vec::new(),
    });
    let padding = PADDING_LETTER.repeat(PADDING_BYTES);
    let padding = padding.parse().expect("letters are valid in metadata");
    request.metadata_mut().insert(PADDING_METADATA, padding);
    match client_on(channel).meet(request).await {
        Ok(_) => Echo::Returned,
        Err(_) => Echo::Refused,
    }
}

/// Gives the answer to a `Meet` the padding of its request, if there is any.
pub(crate) fn repeat_padding(request: &MetadataMap, answer: &mut MetadataMap) {
    if let Some(padding) = request.get(PADDING_METADATA) {
        answer.insert(PADDING_METADATA, padding.clone());
    }
}
