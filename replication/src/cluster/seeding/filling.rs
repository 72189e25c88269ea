//! The generation that a seeding fills. A blocking thread feeds chunks to the engine's receiver.
//! The data survives an interrupted stream, and is verified once it is complete.
//!
//! Memory use is bounded by a few buffered chunks, each at most one message in size.

use std::collections::BTreeSet;
use std::time::Duration;

use calamus_disk::ids::LogId;
use calamus_engine::replica::Engine;
use calamus_engine::replica::seed::{
    SeedChunk, SeedError, SeedManifest, SeedProgress, SeedReceiver, SeedResume, VerifiedSeed,
};
use calamus_engine::tree::page::PAGE_BYTES;
use futures::{Stream, StreamExt};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::SeedingError;
use crate::raft::state_machine::{Seeded, meta_of};

/// The number of chunks buffered between the network and the disk.
const CHUNKS_WAITING: usize = 2;
/// How many times per stall limit the progress of a verification is polled.
const POLLS: u32 = 4;
/// The minimum poll interval.
const MIN_POLL: Duration = Duration::from_millis(1);

/// A generation that is being filled.
pub(crate) struct Filling {
    content: Content,
    /// The bytes received from all sources.
    received: u64,
    /// The length of the source's data file, in bytes; 0 before it is known.
    total: u64,
    /// The raft ids of the nodes that have supplied data.
    fed_by: BTreeSet<u64>,
}

enum Content {
    Receiver(Box<SeedReceiver>),
    Verified(Box<VerifiedSeed>),
    /// Dropped after an error.
    Gone,
}

/// The target, timeout and progress callback of a seeding. `progress` gets the received and total
/// bytes after each chunk, and periodically while the verification advances.
pub(crate) struct SeedMonitor<'w> {
    pub(crate) at_least: LogId,
    /// A source fails if it sends nothing for this long.
    pub(crate) stall_limit: Duration,
    pub(crate) progress: &'w (dyn Fn(u64, u64) + Sync),
}

fn unusable(error: impl std::fmt::Display) -> SeedingError {
    SeedingError::Unusable(error.to_string())
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, SeedingError> {
    tokio::task::spawn_blocking(work).await.map_err(unusable)
}

impl Filling {
    /// Acquires the engine's only seed receiver.
    ///
    /// # Errors
    /// [`SeedingError::Busy`] while another seeding holds it, even an abandoned one. Also disk
    /// errors.
    pub(crate) async fn begin(engine: &Engine) -> Result<Self, SeedingError> {
        let engine = engine.clone();
        let taken = blocking(move || engine.seed_receiver()).await?;
        let receiver = taken.map_err(|error| match error {
            SeedError::Busy => SeedingError::Busy,
            error => unusable(error),
        })?;
        Ok(Self {
            content: Content::Receiver(Box::new(receiver)),
            received: 0,
            total: 0,
            fed_by: BTreeSet::new(),
        })
    }

    /// A value that holds no received data.
    pub(crate) fn gone() -> Self {
        Self {
            content: Content::Gone,
            received: 0,
            total: 0,
            fed_by: BTreeSet::new(),
        }
    }

    /// Whether the data was dropped.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self.content, Content::Gone)
    }

    /// Records the source of the next stream.
    pub(crate) fn fed_by(&mut self, source: u64) {
        self.fed_by.insert(source);
    }

    /// The nodes that have supplied data.
    pub(crate) fn sources(&self) -> impl Iterator<Item = u64> + '_ {
        self.fed_by.iter().copied()
    }

    /// The bytes received from all sources.
    pub(crate) fn received(&self) -> u64 {
        self.received
    }

    /// The length of the source's data file, in bytes; 0 before it is known.
    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// The term of its last entry, if it is verified.
    pub(crate) fn term(&self) -> Option<u64> {
        self.verified_end().map(|last| last.term.0)
    }

    fn verified_end(&self) -> Option<LogId> {
        let Content::Verified(verified) = &self.content else {
            return None;
        };
        verified.applied().log_id
    }

    /// Whether the generation is verified and includes `at_least`.
    pub(crate) fn reaches(&self, at_least: LogId) -> bool {
        self.verified_end()
            .is_some_and(|reached| reached.index >= at_least.index)
    }

    /// The position at which the next stream resumes, or `None` to start from the beginning.
    ///
    /// # Errors
    /// A disk error, which drops the data.
    pub(crate) async fn resume(&mut self) -> Result<Option<SeedResume>, SeedingError> {
        let content = std::mem::replace(&mut self.content, Content::Gone);
        let receiver = blocking(move || match content {
            Content::Receiver(receiver) => Ok(Some(receiver)),
            Content::Verified(verified) => {
                verified.reopen().map(|receiver| Some(Box::new(receiver)))
            }
            Content::Gone => Ok(None),
        });
        let Some(mut receiver) = receiver.await?.map_err(unusable)? else {
            return Ok(None);
        };
        let resume = receiver.resume();
        self.content = Content::Receiver(receiver);
        Ok(resume)
    }

    /// Feeds a stream until it ends. Returns whether the seed is complete and reaches the target.
    ///
    /// # Errors
    /// If the stream fails or `interrupted` resolves first. The seeding can resume unless
    /// [`Self::is_gone`].
    pub(crate) async fn feed(
        &mut self,
        stream: impl Stream<Item = Result<SeedChunk, SeedingError>>,
        watch: &SeedMonitor<'_>,
        interrupted: impl Future<Output = SeedingError>,
    ) -> Result<bool, SeedingError> {
        let Content::Receiver(receiver) = std::mem::replace(&mut self.content, Content::Gone)
        else {
            return Err(SeedingError::Unusable(
                "the received data was dropped".to_owned(),
            ));
        };
        let (sender, mut chunks) = mpsc::channel::<SeedChunk>(CHUNKS_WAITING);
        let feeding = tokio::task::spawn_blocking(move || {
            let mut receiver = receiver;
            while let Some(chunk) = chunks.blocking_recv() {
                receiver.feed(chunk)?;
            }
            Ok::<_, SeedError>(receiver)
        });
        let pumped = tokio::select! {
            pumped = self.pump(stream, sender, watch) => pumped,
            why = interrupted => Err(why),
        };
        // Buffered chunks are written even if the stream has failed.
        let fed = feeding.await.map_err(unusable)?;
        self.content = Content::Receiver(fed.map_err(unusable)?);
        pumped
    }

    async fn pump(
        &mut self,
        stream: impl Stream<Item = Result<SeedChunk, SeedingError>>,
        sender: mpsc::Sender<SeedChunk>,
        watch: &SeedMonitor<'_>,
    ) -> Result<bool, SeedingError> {
        let mut stream = std::pin::pin!(stream);
        loop {
            let next = tokio::time::timeout(watch.stall_limit, stream.next()).await;
            let chunk = match next.map_err(|_| SeedingError::Stalled(watch.stall_limit))? {
                Some(chunk) => chunk?,
                None => return Ok(false),
            };
            self.received += chunk.carried_bytes();
            if let SeedChunk::Manifest(bytes) = &chunk
                && let Ok(manifest) = SeedManifest::decode(bytes)
            {
                self.total = u64::from(manifest.page_count) * PAGE_BYTES as u64;
            }
            (watch.progress)(self.received, self.total);
            if let SeedChunk::Done { last, .. } = &chunk
                && last.is_none_or(|last| last.index < watch.at_least.index)
            {
                // Withhold the final chunk, so that another source can resume.
                return Err(SeedingError::TooOld {
                    got: *last,
                    wanted: watch.at_least,
                });
            }
            let done = matches!(chunk, SeedChunk::Done { .. });
            // A closed channel means that the engine rejected a chunk. The feeding thread returns
            // the error.
            let sent = sender.send(chunk).await;
            if sent.is_err() || done {
                return Ok(done);
            }
        }
    }

    /// Verifies the received data. The verification has no timeout and cannot be cancelled.
    ///
    /// # Errors
    /// If the data is unusable. It is then dropped.
    pub(crate) async fn verify(&mut self, watch: &SeedMonitor<'_>) -> Result<(), SeedingError> {
        let Content::Receiver(receiver) = std::mem::replace(&mut self.content, Content::Gone)
        else {
            return Err(SeedingError::Unusable(
                "the received data was dropped".to_owned(),
            ));
        };
        let steps = receiver.progress();
        let verifying = tokio::task::spawn_blocking(move || receiver.verify());
        let received = self.received;
        let total = self.total;
        let report = || (watch.progress)(received, total);
        let verified = watched(verifying, &steps, watch.stall_limit, report).await?;
        self.content = Content::Verified(Box::new(verified));
        Ok(())
    }

    /// Returns the generation to install.
    ///
    /// # Errors
    /// If it is not verified, or its membership cannot be decoded.
    pub(crate) fn finish(self) -> Result<Seeded, SeedingError> {
        let Content::Verified(verified) = self.content else {
            return Err(SeedingError::Unusable("it is not verified".to_owned()));
        };
        let meta = meta_of(&verified.applied()).map_err(unusable)?;
        Ok(Seeded {
            verified: *verified,
            meta,
            bytes: self.received,
        })
    }
}

/// Waits for the verification, and calls `progress` periodically while it advances.
async fn watched(
    mut verifying: JoinHandle<Result<VerifiedSeed, SeedError>>,
    steps: &SeedProgress,
    stall_limit: Duration,
    progress: impl Fn(),
) -> Result<VerifiedSeed, SeedingError> {
    let mut poll = tokio::time::interval((stall_limit / POLLS).max(MIN_POLL));
    let mut seen = steps.steps();
    loop {
        tokio::select! {
            verified = &mut verifying => {
                return verified.map_err(unusable)?.map_err(unusable);
            }
            _ = poll.tick() => {
                let before = std::mem::replace(&mut seen, steps.steps());
                if seen != before {
                    progress();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use calamus_disk::RealDisk;

    use super::*;
    use crate::tests::support;

    #[tokio::test]
    async fn only_one_seeding_can_hold_the_receiver() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let identity = support::identity(1, "n", "h:1");
        let engine = support::create(
            Arc::new(RealDisk::new()),
            &directory.path().join("n"),
            &identity,
        );
        let held = Filling::begin(&engine).await.expect("the receiver is free");
        assert!(matches!(
            Filling::begin(&engine).await,
            Err(SeedingError::Busy)
        ));
        drop(held);
        assert!(Filling::begin(&engine).await.is_ok());
    }
}
