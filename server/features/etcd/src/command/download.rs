//! Saves the snapshot of a server in a file.

use std::fs::File;
use std::io::{self, BufWriter, Seek, Write};
use std::path::Path;

use calamus_host::failure::Failure;
use calamus_proto::etcd::etcdserverpb::auth_client::AuthClient;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use calamus_proto::etcd::etcdserverpb::{AuthStatusRequest, RangeRequest, SnapshotRequest};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::bar::bar;
use super::checked::has_hash;
use super::link::{Link, Server};

/// Replaces the contents of `file`, which is in `folder`, with a snapshot. Returns its length.
pub(super) async fn download(link: &mut Link, file: &File, folder: &Path) -> Result<u64, Failure> {
    let server = link.server;
    let save = async |channel: Channel, request: Request<()>| {
        catch_up(server, channel.clone(), request.metadata()).await?;
        save_snapshot(channel, request, file).await
    };
    let saved = link.call(save).await;
    let saved = saved.map_err(|status| link.failure("cannot take a snapshot", &status))?;
    saved.map_err(|error| cannot_write(folder, &error))
}

/// Makes a linearizable read. A snapshot is a copy of one member, which has all acknowledged writes
/// only after that.
async fn catch_up(server: Server, channel: Channel, metadata: &MetadataMap) -> Result<(), Status> {
    let request = Request::from_parts(metadata.clone(), Default::default(), ());
    match server {
        // A user who may take snapshots need not have a right to any key.
        Server::Cluster => AuthClient::new(channel)
            .auth_status(request.map(|()| AuthStatusRequest {}))
            .await
            .map(drop),
        Server::Source => {
            let any = RangeRequest {
                key: vec![0].into(),
                count_only: true,
                ..RangeRequest::default()
            };
            KvClient::new(channel)
                .range(request.map(|()| any))
                .await
                .map(drop)
        }
    }
}

/// Writes a snapshot to `file` from its start, and returns its length. The inner error is the
/// file's.
async fn save_snapshot(
    channel: Channel,
    request: Request<()>,
    mut file: &File,
) -> Result<io::Result<u64>, Status> {
    let mut client =
        MaintenanceClient::new(channel).max_decoding_message_size(calamus_proto::MAX_MESSAGE_BYTES);
    let mut pieces = client
        .snapshot(request.map(|()| SnapshotRequest {}))
        .await?
        .into_inner();
    if let Err(error) = file.set_len(0).and_then(|()| file.rewind()) {
        return Ok(Err(error));
    }
    let bar = bar(
        "taking a snapshot [{bar:32}] {bytes}/{total_bytes}  {elapsed} elapsed",
        0,
    );
    let mut out = BufWriter::new(file);
    let mut length = 0u64;
    while let Some(piece) = pieces.message().await? {
        if let Err(error) = out.write_all(&piece.blob) {
            return Ok(Err(error));
        }
        length += piece.blob.len() as u64;
        bar.set_length(length.saturating_add(piece.remaining_bytes));
        bar.set_position(length);
    }
    if !has_hash(length) {
        return Err(Status::unavailable("the snapshot ended before its SHA-256"));
    }
    Ok(out.flush().map(|()| length))
}

pub(super) fn cannot_write(folder: &Path, error: &io::Error) -> Failure {
    let next = "check that the directory exists, has space for the snapshot, and that this user \
                may write to it";
    Failure::new(
        format!("cannot write a file in {}", folder.display()),
        error,
        next,
    )
}
