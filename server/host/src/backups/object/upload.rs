//! Uploads an object to a bucket, and frees the uploads that killed processes have left.
//!
//! A small object takes one request. A large one is a multipart upload, whose pieces the service
//! stores and charges for until the upload is completed or aborted. Only its id can abort it. So
//! before the first piece, the id is stored in the *note* `calamus-uploads/NAME/RANDOM`, which is
//! removed when the upload has ended. After a kill the note is still there, and [`discard`] finds
//! it.

use std::collections::VecDeque;
use std::time::Duration;

use calamus_engine::backup::{ObjectWriter, StoreError};
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{Error, MultipartId, ObjectStoreExt, PutPayload};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use super::{BucketStore, PIECE_BYTES, PIECES_UNDER_WAY, failed};

/// The folder of all notes.
pub(super) const FOLDER: &str = "calamus-uploads/";

/// How long a dropped upload waits for its pieces that are under way.
const LAST_PIECES_TIMEOUT: Duration = Duration::from_secs(10);

/// An object being written. Dropping it aborts its upload.
pub(super) struct Upload {
    store: BucketStore,
    name: String,
    /// The bytes that have not been sent.
    piece: Vec<u8>,
    /// `None` before the first whole piece, and after the completion.
    multipart: Option<Multipart>,
}

struct Multipart {
    id: MultipartId,
    note: Path,
    sent: Vec<PartId>,
    /// The pieces after those in `sent`, in order.
    under_way: VecDeque<JoinHandle<Result<PartId, Error>>>,
}

impl Multipart {
    /// Waits until at most `most` pieces are under way.
    async fn settle(&mut self, most: usize) -> Result<(), Error> {
        while self.under_way.len() > most {
            let oldest = self.under_way.pop_front().expect("the queue is not empty");
            self.sent.push(oldest.await??);
        }
        Ok(())
    }

    /// Waits for the pieces under way, whatever their results. Returns false if it had to cancel
    /// one, which the service may then still be storing.
    async fn end_pieces(&mut self) -> bool {
        let deadline = Instant::now() + LAST_PIECES_TIMEOUT;
        let mut all_ended = true;
        for sending in &mut self.under_way {
            if timeout_at(deadline, &mut *sending).await.is_err() {
                sending.abort();
                all_ended = false;
            }
        }
        all_ended
    }
}

impl Upload {
    /// Sends no request yet.
    pub(super) fn new(store: BucketStore, name: &str) -> Upload {
        Upload {
            store,
            name: name.to_owned(),
            piece: Vec::new(),
            multipart: None,
        }
    }

    async fn begin_multipart(&mut self) -> Result<(), Error> {
        let id = self
            .store
            .bucket
            .create_multipart(&self.store.path(&self.name))
            .await?;
        let note = self.store.path(&format!(
            "{FOLDER}{}/{:016x}",
            self.name,
            rand::random::<u64>()
        ));
        self.multipart = Some(Multipart {
            id: id.clone(),
            note: note.clone(),
            sent: Vec::new(),
            under_way: VecDeque::new(),
        });
        self.store.bucket.put(&note, id.into()).await?;
        Ok(())
    }

    async fn send_piece(&mut self) -> Result<(), Error> {
        if self.multipart.is_none() {
            self.begin_multipart().await?;
        }
        let multipart = self.multipart.as_mut().expect("it was begun above");
        multipart.settle(PIECES_UNDER_WAY - 1).await?;
        let number = multipart.sent.len() + multipart.under_way.len();
        let bucket = self.store.bucket.clone();
        let path = self.store.path(&self.name);
        let id = multipart.id.clone();
        let piece = PutPayload::from(std::mem::take(&mut self.piece));
        let sending = tokio::spawn(async move { bucket.put_part(&path, &id, number, piece).await });
        multipart.under_way.push_back(sending);
        Ok(())
    }

    async fn complete(&mut self) -> Result<(), Error> {
        let path = self.store.path(&self.name);
        if self.multipart.is_none() {
            let whole = PutPayload::from(std::mem::take(&mut self.piece));
            self.store.bucket.put(&path, whole).await?;
            return Ok(());
        }
        if !self.piece.is_empty() {
            self.send_piece().await?;
        }
        let multipart = self.multipart.as_mut().expect("checked above");
        multipart.settle(0).await?;
        self.store
            .bucket
            .complete_multipart(&path, &multipart.id, multipart.sent.clone())
            .await?;
        // If the note stays, `discard` removes it.
        let _ = self.store.bucket.delete(&multipart.note).await;
        self.multipart = None;
        Ok(())
    }

    /// Aborts the multipart upload, if there is one.
    async fn give_up(&mut self) -> Result<(), Error> {
        let Some(mut multipart) = self.multipart.take() else {
            return Ok(());
        };
        // S3 may store a piece that is under way when its upload is aborted. Only another abort
        // frees that piece, so in that case the note stays for `discard`.
        let pieces_have_ended = multipart.end_pieces().await;
        abort(&self.store, &self.name, &multipart.id).await?;
        if pieces_have_ended {
            remove_note(&self.store, &multipart.note).await?;
        }
        Ok(())
    }
}

impl ObjectWriter for Upload {
    fn write(&mut self, mut bytes: &[u8]) -> Result<(), StoreError> {
        let runtime = self.store.runtime.clone();
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(PIECE_BYTES - self.piece.len()));
            self.piece.extend_from_slice(now);
            bytes = later;
            if self.piece.len() == PIECE_BYTES {
                runtime
                    .block_on(self.send_piece())
                    .map_err(|error| failed("upload", &self.name, &error))?;
                self.piece.reserve_exact(PIECE_BYTES);
            }
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> Result<(), StoreError> {
        let runtime = self.store.runtime.clone();
        runtime
            .block_on(self.complete())
            .map_err(|error| failed("upload", &self.name, &error))
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if self.multipart.is_none() {
            return;
        }
        let runtime = self.store.runtime.clone();
        if let Err(error) = runtime.block_on(self.give_up()) {
            tracing::warn!(
                %error,
                object = self.name,
                "cannot abort an upload; the next backup tries again"
            );
        }
    }
}

/// Aborts the upload of the object `name`.
async fn abort(store: &BucketStore, name: &str, id: &MultipartId) -> Result<(), Error> {
    match store.bucket.abort_multipart(&store.path(name), id).await {
        // The upload has ended already. Some services say so with a refusal; a real one would only
        // be repeated.
        Err(Error::NotFound { .. } | Error::PermissionDenied { .. }) => Ok(()),
        aborted => aborted,
    }
}

async fn remove_note(store: &BucketStore, note: &Path) -> Result<(), Error> {
    match store.bucket.delete(note).await {
        Err(Error::NotFound { .. }) => Ok(()),
        deleted => deleted,
    }
}

/// Aborts the noted uploads of the objects that `is_abandoned` accepts.
pub(super) async fn discard(
    store: &BucketStore,
    is_abandoned: &dyn Fn(&str) -> bool,
) -> Result<(), Error> {
    for (note_name, note) in store.objects_in(FOLDER).await? {
        let Some((name, _random)) = note_name.trim_start_matches(FOLDER).rsplit_once('/') else {
            continue;
        };
        if is_abandoned(name) {
            let id = store.bucket.get(&note.location).await?.bytes().await?;
            let id = String::from_utf8_lossy(&id).into_owned();
            abort(store, name, &id).await?;
            remove_note(store, &note.location).await?;
        }
    }
    Ok(())
}
