//! Resuming an interrupted seed stream from another source.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::ids::{DatabaseId, LogId, LogIndex};
use calamus_disk::{Disk, SimDisk};

use super::seed_test::{catch_up, disk, feed, put};
use super::{SeedChunk, SeedError, SeedReceiver, SeedSource};
use crate::engine::rig_test::{append, commit, create, identity, options};
use crate::engine::{Engine, EngineOptions};
use crate::journal::Frame;
use crate::journal::JournalOptions;
use crate::txn::Batch;

const CHUNK_BYTES: usize = 32 << 10;

/// Two replicas under a write load.
struct ReplicaPair {
    a: Engine,
    b: Engine,
    round: u32,
    /// All frames, including those that the journals have purged.
    log: Vec<Frame>,
}

/// A replica that retains only a few frames before its checkpoint.
fn replica(home: &Path, raft_id: u64) -> Engine {
    let journal = JournalOptions {
        segment_bytes: 128 << 10,
        ..options().journal
    };
    let options = EngineOptions {
        retention_bytes: 128 << 10,
        journal,
        ..options()
    };
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(raft_id));
    Engine::create(disk, home, &identity(raft_id), DatabaseId(9), options).unwrap()
}

fn checkpoint_and_purge(engine: &Engine) {
    engine
        .purge(engine.applied().log_id.expect("not empty"))
        .unwrap();
    engine.checkpoint().unwrap();
}

impl ReplicaPair {
    fn new() -> Self {
        let mut pair = Self {
            a: replica(Path::new("/a"), 1),
            b: replica(Path::new("/b"), 2),
            round: 0,
            log: Vec::new(),
        };
        for part in 0..20_u32 {
            let fill = |batch: &mut Batch| {
                batch.create_tree("u").unwrap();
                for key in part * 20..part * 20 + 20 {
                    batch.put("u", &key.to_be_bytes(), &[7; 1_000]).unwrap();
                }
            };
            pair.log.extend(commit(&pair.a, fill));
            pair.round += 1;
        }
        catch_up(&pair.a, &pair.b);
        for _ in 0..20 {
            pair.write();
        }
        checkpoint_and_purge(&pair.a);
        checkpoint_and_purge(&pair.b);
        pair
    }

    fn write(&mut self) {
        put(&self.a, self.round, 200 + self.round as usize % 7 * 150);
        catch_up(&self.a, &self.b);
        let last = self.a.log_state().last.expect("not empty").index;
        self.log
            .extend(self.a.read_frames(last, last.next(), usize::MAX).unwrap());
        self.round += 1;
    }

    /// The activity between two chunks. The replicas checkpoint at different times.
    fn advance(&mut self) {
        self.write();
        if self.round.is_multiple_of(3) {
            checkpoint_and_purge(&self.a);
        }
        if self.round.is_multiple_of(5) {
            checkpoint_and_purge(&self.b);
        }
    }

    /// Feeds at most `chunks` chunks. Returns whether the stream has ended.
    fn pump(
        &mut self,
        source: &mut SeedSource,
        receiver: &mut SeedReceiver,
        chunks: usize,
    ) -> bool {
        for _ in 0..chunks {
            let Some(chunk) = source.next(CHUNK_BYTES).expect("readable") else {
                return true;
            };
            let pages = matches!(chunk, SeedChunk::Pages { .. });
            receiver.feed(chunk).expect("a good stream");
            if pages {
                self.advance();
            }
        }
        false
    }

    /// Asserts that `target` equals `a` after applying the frames since the seed.
    fn assert_becomes_equal(&self, target: &Engine) {
        let next = target.log_state().last.expect("it was seeded").index.next();
        for frame in self.log.iter().skip(usize::try_from(next.0).unwrap()) {
            append(target, vec![frame.clone()]);
            target.apply(frame).unwrap();
        }
        assert_eq!(target.applied(), self.a.applied());
        let report =
            crate::offline::verify::check_pages(&target.read(), &mut |_| {}).expect("readable");
        assert!(
            report.is_clean() && report.digest == self.a.applied().digest,
            "{report:?}"
        );
    }
}

fn begin(engine: &Engine) -> SeedSource {
    engine
        .seed_source(u64::MAX)
        .expect("a source")
        .frames_beside()
}

/// The stream is interrupted after each chunk in turn, resumed, and interrupted again. No page is
/// sent twice, even when no journal reaches back to the start of the stream.
#[test]
#[ignore = "long"]
fn a_stream_interrupted_anywhere_resumes_from_another_replica() {
    let mut cuts = 0;
    let mut purged_meanwhile = 0;
    for cut in 1.. {
        let mut pair = ReplicaPair::new();
        let target = replica(Path::new("/t"), 3);
        let mut receiver = target.seed_receiver().unwrap();
        let a = pair.a.clone();
        let b = pair.b.clone();
        let mut source = begin(&a);
        let first_page_count = source.page_count();
        if pair.pump(&mut source, &mut receiver, cut) {
            break;
        }
        let sources: [&Engine; 2] = if cut.is_multiple_of(3) {
            [&a, &b]
        } else {
            [&b, &a]
        };
        let mut pages_sent = 0;
        for (attempt, engine) in sources.into_iter().enumerate() {
            drop(source);
            let resume = receiver.resume().expect("the manifest was received");
            assert_eq!(resume.page_count, first_page_count);
            assert!(resume.pages_sent >= pages_sent, "received pages are kept");
            pages_sent = resume.pages_sent;
            let oldest = engine.core.store().journal.first_kept().previous;
            purged_meanwhile += usize::from(oldest > resume.checkpoint.log_id);
            source = engine
                .resume_seed_source(resume, u64::MAX)
                .unwrap()
                .frames_beside();
            let chunks = if attempt == 0 { 2 } else { usize::MAX };
            if pair.pump(&mut source, &mut receiver, chunks) {
                break;
            }
        }
        cuts += 1;
        receiver.finish().unwrap();
        pair.assert_becomes_equal(&target);
    }
    assert!(cuts > 10, "the stream has {cuts} chunks");
    assert!(
        purged_meanwhile > cuts / 4,
        "too few cases had a purged journal"
    );
}

/// A verified seed that has become too old receives only the missing frames.
#[test]
fn a_verified_seed_resumes_with_later_commits() {
    let mut pair = ReplicaPair::new();
    let target = replica(Path::new("/t"), 3);
    let mut receiver = target.seed_receiver().unwrap();
    let a = pair.a.clone();
    pair.pump(&mut begin(&a), &mut receiver, usize::MAX);
    for _ in 0..3 {
        let verified = receiver.verify().unwrap();
        let before = verified.applied();
        assert!(
            target.status().generation.0 == 1
                && matches!(target.seed_receiver(), Err(SeedError::Busy))
        );
        receiver = verified.reopen().expect("opens");
        pair.write();
        let resume = receiver.resume().expect("it has all of the pages");
        assert_eq!(
            (resume.last, resume.next_page.0),
            (before.log_id, resume.page_count)
        );
        let b = pair.b.clone();
        let mut source = b
            .resume_seed_source(resume, u64::MAX)
            .expect("it has the frames")
            .frames_beside();
        while let Some(chunk) = source.next(CHUNK_BYTES).expect("readable") {
            assert!(!matches!(chunk, SeedChunk::Pages { .. }));
            receiver.feed(chunk).expect("a good stream");
        }
    }
    receiver.finish().unwrap();
    assert_eq!(
        target.applied(),
        pair.b.applied(),
        "up to what the source had applied"
    );
    pair.assert_becomes_equal(&target);
}

/// An unsuitable source reports the reason, and the receiver resumes from another source.
#[test]
fn a_source_that_cannot_take_over_says_why() {
    let mut pair = ReplicaPair::new();
    let target = replica(Path::new("/t"), 3);
    let mut receiver = target.seed_receiver().unwrap();
    assert!(receiver.resume().is_none(), "nothing was received yet");
    let a = pair.a.clone();
    let mut source = begin(&a);
    pair.pump(&mut source, &mut receiver, 3);
    let resume = receiver.resume().expect("it has pages");
    assert!(resume.next_page.0 < resume.page_count && resume.last > resume.checkpoint.log_id);
    let why = |engine: &Engine, resume: &super::SeedResume| match engine
        .resume_seed_source(resume.clone(), 1 << 30)
    {
        Ok(_) => panic!("the source resumed"),
        Err(SeedError::CannotResume(why)) => why,
        Err(other) => panic!("{other}"),
    };
    // The source lags: the copied pages may be newer than its applied state.
    let lagging = replica(Path::new("/lagging"), 4);
    assert!(
        why(&lagging, &resume).contains("journal ends at the start of the log"),
        "{}",
        why(&lagging, &resume)
    );
    let ahead = LogId {
        index: LogIndex(u64::MAX - 1),
        ..resume.target.expect("not empty")
    };
    let further = super::SeedResume {
        target: Some(ahead),
        ..resume.clone()
    };
    assert!(
        why(&pair.b, &further).contains("this node has applied"),
        "{}",
        why(&pair.b, &further)
    );
    // The source has a different history with the same log ids.
    let forged = super::SeedResume {
        chain: resume.chain ^ 1,
        ..resume.clone()
    };
    assert!(
        why(&pair.b, &forged).contains("does not have the frame"),
        "{}",
        why(&pair.b, &forged)
    );
    // The source's checkpoint is older than the stream's.
    let old = replica(Path::new("/old"), 5);
    feed(&old, super::seed_test::stream_of(&pair.a)).expect("a good stream");
    let later = super::SeedResume {
        checkpoint: pair.a.applied(),
        last: pair.a.applied().log_id,
        ..resume.clone()
    };
    let later = super::SeedResume {
        chain: pair.a.applied().chain,
        target: later.last,
        ..later
    };
    catch_up(&pair.a, &old);
    assert!(
        why(&old, &later).contains("this node's checkpoint is at"),
        "{}",
        why(&old, &later)
    );
    // The source has purged the next frame.
    for _ in 0..30 {
        pair.write();
    }
    drop(source);
    checkpoint_and_purge(&pair.a);
    assert!(
        why(&pair.a, &resume).contains("the journal begins with frame"),
        "{}",
        why(&pair.a, &resume)
    );
    // An impossible log index.
    let last = resume.last.map(|last| LogId {
        index: LogIndex(u64::MAX),
        ..last
    });
    let beyond = super::SeedResume {
        last,
        ..resume.clone()
    };
    assert!(
        why(&pair.b, &beyond).contains("stopped at"),
        "{}",
        why(&pair.b, &beyond)
    );
    // A huge page count must not cause a scan beyond the end of the file.
    let endless = super::SeedResume {
        page_count: u32::MAX,
        ..resume.clone()
    };
    let mut source = pair.b.resume_seed_source(endless, u64::MAX).unwrap();
    assert!(std::iter::from_fn(|| source.next(CHUNK_BYTES).expect("readable")).count() < 1_000);
    // An inconsistent position.
    let wrong = super::SeedResume {
        page_count: resume.next_page.0 - 1,
        ..resume.clone()
    };
    assert!(
        why(&pair.b, &wrong).contains("contradicts"),
        "{}",
        why(&pair.b, &wrong)
    );
    // The receiver is still usable.
    let mut source = pair
        .b
        .resume_seed_source(resume, u64::MAX)
        .unwrap()
        .frames_beside();
    let mut round = 0;
    while let Some(chunk) = source.next(CHUNK_BYTES).expect("readable") {
        receiver.feed(chunk).expect("a good stream");
        round += 1;
    }
    assert!(round > 3);
    receiver.finish().unwrap();
    pair.assert_becomes_equal(&target);
}

/// A page may be newer than the last frame received. The next source must have reached that page's
/// version.
#[test]
fn a_replica_that_lags_takes_over_when_it_has_caught_up() {
    let mut pair = ReplicaPair::new();
    let target = replica(Path::new("/t"), 3);
    let mut receiver = target.seed_receiver().unwrap();
    let mut source = begin(&pair.a);
    receiver
        .feed(
            source
                .next(CHUNK_BYTES)
                .expect("readable")
                .expect("a manifest"),
        )
        .unwrap();
    for round in 100..103 {
        put(&pair.a, round, 900);
    }
    pair.a.checkpoint().unwrap();
    receiver
        .feed(source.next(CHUNK_BYTES).expect("readable").expect("pages"))
        .unwrap();
    drop(source);
    let resume = receiver.resume().expect("it has pages");
    assert!(
        resume.last == resume.checkpoint.log_id && resume.target == pair.a.checkpointed().log_id,
        "{resume:?}"
    );
    let rejected = pair.b.resume_seed_source(resume.clone(), u64::MAX).err();
    assert!(
        matches!(rejected, Some(SeedError::CannotResume(_))),
        "{rejected:?}"
    );
    let next = pair.b.applied().log_id.expect("not empty").index.next();
    pair.log.extend(
        pair.a
            .read_frames(next, LogIndex(u64::MAX), usize::MAX)
            .unwrap(),
    );
    catch_up(&pair.a, &pair.b);
    let mut source = pair
        .b
        .resume_seed_source(resume, u64::MAX)
        .unwrap()
        .frames_beside();
    assert!(pair.pump(&mut source, &mut receiver, usize::MAX));
    receiver.finish().unwrap();
    pair.assert_becomes_equal(&target);
}

/// Interleaved frames need not stay pinned until the last page.
#[test]
fn interleaved_frames_release_the_journal() {
    let mut pair = ReplicaPair::new();
    let a = pair.a.clone();
    const HOLD_BYTES: u64 = 256 << 10;
    let mut interleaved = a.seed_source(HOLD_BYTES).expect("a source").frames_beside();
    let mut late = a.seed_source(HOLD_BYTES).expect("a source");
    let mut too_slow = None;
    while let Some(chunk) = interleaved.next(16 << 10).expect("the journal is kept") {
        if matches!(chunk, SeedChunk::Pages { .. }) {
            pair.advance();
        }
        if too_slow.is_none() {
            too_slow = late.next(16 << 10).err();
        }
    }
    assert!(
        matches!(
            too_slow,
            Some(SeedError::TooSlow {
                hold_bytes: HOLD_BYTES
            })
        ),
        "{too_slow:?}"
    );
}

/// Uses real files, to observe their removal.
#[test]
fn a_reopened_receiver_removes_its_files_when_dropped() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let mut pair = ReplicaPair::new();
    let target = create(&disk(), &home.path().join("t"), 3);
    let mut receiver = target.seed_receiver().unwrap();
    let a = pair.a.clone();
    pair.pump(&mut begin(&a), &mut receiver, usize::MAX);
    let reopened = receiver.verify().unwrap().reopen().expect("opens");
    assert!(home.path().join("t/g2/data").exists());
    drop(reopened);
    assert!(!home.path().join("t/g2").exists());
    assert!(target.seed_receiver().is_ok(), "the permit was released");
}
