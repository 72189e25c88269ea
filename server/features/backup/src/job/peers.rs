//! Continues a chain with the frames of another node, if this node's journal begins after its end.
//!
//! The frames come through `Backup.Stream`, which every release serves. The engine checks that they
//! lead from the chain to this node's journal.

use std::time::Duration;

use bytes::Bytes;
use calamus_engine::backup::{BackupError, Backups, Catalog, OnProgress};
use calamus_engine::replica::{Frame, FrameHeader, LogIndex};
use calamus_host::backups::error::RunError;
use calamus_host::peer::Peers;
use calamus_proto::MAX_MESSAGE_BYTES;
use calamus_proto::v1::BackupStreamRequest;
use calamus_proto::v1::backup_client::BackupClient;
use calamus_proto::v1::backup_stream_chunk::Chunk;
use calamus_replication::Node;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::{Code, Status};
use tracing::info;

use super::Checks;

/// A peer that is silent for this long is given up.
const SILENCE_LIMIT: Duration = Duration::from_secs(10);
/// A copy may still be opening, so those that were unreachable are asked again.
const ROUNDS: usize = 3;
const ROUND_PAUSE: Duration = Duration::from_secs(1);

type Received = Result<Vec<Frame>, Status>;

impl Checks<'_> {
    /// Returns whether it has extended the chain. If no peer can help, the backup is a full one, and
    /// reports the gap.
    pub(super) fn bridge(
        &self,
        backups: &Backups,
        catalog: &Catalog,
        on_progress: OnProgress<'_>,
    ) -> Result<bool, RunError> {
        let node = &self.job.site.node;
        let mut addresses = addresses_of_peers(node);
        for round in 0..ROUNDS {
            if round > 0 && !addresses.is_empty() {
                std::thread::sleep(ROUND_PAUSE);
            }
            for address in std::mem::take(&mut addresses) {
                let Some(missing) = catalog.frames_missing_in(node.engine()) else {
                    return Ok(false);
                };
                let (sender, mut receiver) = mpsc::channel(1);
                let stream = stream(Peers::of(node), address.clone(), missing.start, sender);
                let streaming = self.runtime.spawn(stream);
                let mut is_unreachable = false;
                let mut next_frames = || {
                    let received = receiver.blocking_recv().unwrap_or(Ok(Vec::new()));
                    received.map_err(|error| {
                        is_unreachable = error.code() == Code::Unavailable;
                        error.message().to_owned()
                    })
                };
                let bridged = backups.bridge(node.engine(), catalog, &mut next_frames, on_progress);
                streaming.abort();
                match bridged {
                    Ok(added) => return Ok(added.is_some()),
                    Err(BackupError::Peer(why)) => {
                        info!(
                            peer = address,
                            why, "a node cannot continue the chain of backups"
                        );
                    }
                    Err(error) => return Err(error.into()),
                }
                if is_unreachable {
                    addresses.push(address);
                }
            }
        }
        Ok(false)
    }
}

/// The other members, and then the stand-by nodes, which may have been members until a switch.
fn addresses_of_peers(node: &Node) -> Vec<String> {
    let this = node.engine().identity().name;
    let mut addresses = Vec::new();
    for member in node.members() {
        if member.name != this {
            addresses.push(node.way_to(&member));
        }
    }
    for standby in calamus_relay::registry::standbys(node.engine()).unwrap_or_default() {
        if standby.name != this && !addresses.contains(&standby.address) {
            addresses.push(standby.address);
        }
    }
    addresses
}

async fn stream(peers: Peers, address: String, from: LogIndex, sender: mpsc::Sender<Received>) {
    if let Err(error) = forward_frames(&peers, &address, from, &sender).await {
        let _ = sender.send(Err(error)).await;
    }
}

async fn forward_frames(
    peers: &Peers,
    address: &str,
    from: LogIndex,
    sender: &mpsc::Sender<Received>,
) -> Result<(), Status> {
    let request = BackupStreamRequest {
        from_index: Some(from.0),
        ..BackupStreamRequest::default()
    };
    let begin = |channel, request| async move {
        let mut client = BackupClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        client.stream(request).await
    };
    let mut chunks = peers
        .call_on(address, SILENCE_LIMIT, request, begin)
        .await?;
    loop {
        let next = timeout(SILENCE_LIMIT, chunks.message()).await;
        let next = next.map_err(|_| Status::deadline_exceeded("it has stopped sending"))?;
        let Some(message) = next? else {
            return Ok(());
        };
        if let Some(Chunk::Frames(sent)) = message.chunk {
            let frames = sent.frames.iter().map(parse).collect();
            if sender.send(frames).await.is_err() {
                return Ok(());
            }
        }
    }
}

fn parse(bytes: &Bytes) -> Result<Frame, Status> {
    let damaged = |error| Status::data_loss(format!("it has sent a damaged frame: {error}"));
    let header = FrameHeader::parse(bytes).map_err(damaged)?;
    let payload = bytes.slice(header.bytes().len()..);
    header.with_payload(payload).map_err(damaged)
}

#[cfg(test)]
#[path = "peers_test.rs"]
mod peers_test;
