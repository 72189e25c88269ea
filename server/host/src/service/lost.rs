//! Streams the transactions that a node has saved because a forced promotion lost them.

use calamus_engine::StorageError;
use calamus_engine::replica::OpenMode;
use calamus_proto::v1::ExportLostResponse;
use calamus_relay::role::Directory;
use calamus_replication::error::{TxnError, reason};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::status::of_txn_error;

const CHUNK_BYTES: u64 = 256 << 10;

type Chunk = Result<ExportLostResponse, Status>;

/// Lines of JSON, in pieces. It ends with an error if a file cannot be read.
pub type LostLines = ReceiverStream<Chunk>;

/// Streams the files `lost-*.jsonl` of those `directories` that exist.
pub fn stream(directories: Vec<Directory>) -> LostLines {
    let (chunks, stream) = mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        let sent = directories
            .iter()
            .try_for_each(|directory| send_lost(directory, &chunks));
        if let Err(error) = sent {
            let error = TxnError::not_committed(reason::STORAGE, error.to_string());
            let _ = chunks.blocking_send(Err(of_txn_error(&error)));
        }
    });
    ReceiverStream::new(stream)
}

fn send_lost(directory: &Directory, chunks: &mpsc::Sender<Chunk>) -> Result<(), StorageError> {
    if !directory.disk.exists(&directory.path)? {
        return Ok(());
    }
    let files = directory.lost_files()?;
    if files.is_empty() && directory.has_lost_txns() {
        let text = "the journal no longer held them, so they are only in `lost-*.backup` in the node's directory; read that with `calamus restore`";
        let _ = chunks.blocking_send(Err(Status::failed_precondition(text)));
    }
    for path in files {
        let file = directory.disk.open(&path, OpenMode::Read)?;
        let length = file.len()?;
        for offset in (0..length).step_by(CHUNK_BYTES as usize) {
            let mut text = vec![0; CHUNK_BYTES.min(length - offset) as usize];
            file.read_exact_at(&mut text, offset)?;
            let mut chunk = ExportLostResponse::default();
            chunk.text = text.into();
            if chunks.blocking_send(Ok(chunk)).is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}
