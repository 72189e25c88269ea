//! Test restores and expiries that meet a fault.

use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicI64, Ordering};

use calamus_disk::error::StorageError;
use calamus_disk::sim::{Fault, Trouble};
use calamus_disk::{DiskFile, DiskInFront, LockMode, OpenMode, SimDisk};
use calamus_host::backups::findings::Standing;
use calamus_kernel::simulated;
use tokio::time::sleep;

use super::*;
use crate::rig_test::{CLIENT, Rig, TARGET, assert_says, logged, until};

/// A job without a test and without an expiry.
fn job(rig: &Rig) -> Job {
    Job {
        site: rig.site.clone(),
        engine: rig.engine().clone(),
        clock: rig.node.wall_clock().clone(),
        began_micros: rig.node.wall_clock().micros(),
        ages: AgeClock::new(rig.engine()),
        target: TARGET.to_owned(),
        upkeep: UpkeepSettings::default(),
        test_in: None,
        test_disk: Arc::new(SimDisk::new(0)),
        home: rig.home().to_owned(),
        period: Duration::ZERO,
        newest_micros: None,
        is_over: Box::new(|| false),
    }
}

fn test_on(rig: &Rig, disk: impl Disk) -> Job {
    Job {
        test_in: Some(rig.home().to_owned()),
        test_disk: Arc::new(disk),
        ..job(rig)
    }
}

/// An expiry that keeps one chain.
fn expiry(rig: &Rig) -> Job {
    let upkeep = UpkeepSettings {
        keep_chains: Some(NonZeroUsize::MIN),
        ..UpkeepSettings::default()
    };
    Job { upkeep, ..job(rig) }
}

#[track_caller]
fn assert_ran_short(rig: &Rig, results: &Results) {
    assert_says(&results.test_error, "its disk ran short; set `test_dir`");
    assert!(!results.is_unsound);
    assert_eq!(rig.site.found(TARGET).suspected, None);
}

#[simulated]
async fn a_test_gives_way_when_the_disk_of_the_node_runs_low() {
    let rig = Rig::scheduled("1h").await;
    rig.back_up_unchecked();
    let disk = rig.disk.clone();
    let fill_disk = move || {
        disk.set_space_limit(Some(0));
        // The engine keeps a measurement for a moment.
        std::thread::sleep(Duration::from_secs(1));
        false
    };
    let job = Job {
        is_over: Box::new(fill_disk),
        ..test_on(&rig, SimDisk::new(0))
    };
    assert_ran_short(&rig, &job.run(Ok(rig.backups()), Results::default()));
}

/// Has no space for any write once this many files have been opened.
struct FillingDisk {
    disk: SimDisk,
    opens_left: AtomicI64,
}

impl DiskInFront for FillingDisk {
    fn behind(&self) -> &dyn Disk {
        &self.disk
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        if self.opens_left.fetch_sub(1, Ordering::Relaxed) == 0 {
            self.disk.plan(Trouble::new(Fault::NoSpace).times(u64::MAX));
        }
        Disk::open(&self.disk, path, mode)
    }
}

#[simulated]
#[ignore = "long"]
async fn a_full_disk_at_any_step_of_a_test_says_nothing_about_the_backups() {
    let rig = Rig::scheduled("1h").await;
    rig.back_up_unchecked();
    for opens in 0.. {
        let filling = FillingDisk {
            disk: SimDisk::new(0),
            opens_left: opens.into(),
        };
        let results = test_on(&rig, filling).run(Ok(rig.backups()), Results::default());
        if opens > 0 && results.test_error.is_empty() {
            break;
        }
        assert_ran_short(&rig, &results);
    }
}

/// Flips a bit of the data file when the check begins, after the restore has verified it.
struct RottingDisk(SimDisk);

impl DiskInFront for RottingDisk {
    fn behind(&self) -> &dyn Disk {
        &self.0
    }

    fn lock_to_read(&self, path: &Path) -> Result<Option<Box<dyn Send + Sync>>, StorageError> {
        for (file, _) in self.0.files(Path::new("/")) {
            if file.ends_with("data") {
                self.0.flip_bit(&file, PAGE_BYTES as u64 + 100, 0);
            }
        }
        self.0.lock_to_read(path)
    }
}

#[simulated]
async fn a_restore_that_fails_the_check_keeps_the_older_chain_until_a_test_passes() {
    let rig = Rig::scheduled("1h").await;
    rig.back_up_unchecked();
    rig.back_up_unchecked();
    let rotting = RottingDisk(SimDisk::new(0));
    let results = test_on(&rig, rotting).run(Ok(rig.backups()), Results::default());
    assert_says(&results.test_error, "the restored database fails the check");
    assert!(rig.site.found(TARGET).suspected.is_some());

    let results = expiry(&rig).run(Ok(rig.backups()), results);
    assert_says(&results.expiry_error, "the last test restore failed");
    assert_eq!(rig.catalog().chains.len(), 2);

    let results = test_on(&rig, SimDisk::new(0)).run(Ok(rig.backups()), results);
    expiry(&rig).run(Ok(rig.backups()), results);
    assert_eq!(rig.catalog().chains.len(), 1);
}

#[simulated]
async fn an_expiry_fails_once_a_reader_has_held_it_up_for_a_day() {
    let rig = Rig::scheduled("1h").await;
    let oldest = rig.back_up_unchecked().id;
    rig.back_up_unchecked();
    let store = rig.location.open().unwrap();
    let reader = store.lock(&format!("{oldest}/manifest"), LockMode::Shared);
    let reader = reader.unwrap().unwrap();
    let began_micros = rig.node.wall_clock().micros();
    let expire_after = |time: Duration, results| {
        let now_micros = began_micros + time.as_micros() as u64;
        let job = Job {
            clock: WallClock(Arc::new(move || now_micros)),
            ..expiry(&rig)
        };
        job.run(Ok(rig.backups()), results)
    };

    let results = expire_after(Duration::ZERO, Results::default());
    let results = expire_after(READER_LIMIT - READER_RETRY, results);
    assert_eq!(results.expiry_error, "");
    let results = expire_after(READER_LIMIT, results);
    assert_says(&results.expiry_error, "reading them for a day; end it");
    assert_eq!(rig.catalog().chains.len(), 2);

    drop(reader);
    assert_eq!(expire_after(READER_LIMIT, results).expiry_error, "");
    assert_eq!(rig.catalog().chains.len(), 1);
}

#[simulated]
async fn an_expiry_fails_if_the_backups_that_were_made_are_gone() {
    let rig = Rig::scheduled("1h").await;
    let error_after = |newest_micros| {
        let job = Job {
            newest_micros,
            ..expiry(&rig)
        };
        job.run(Ok(rig.backups()), Results::default()).expiry_error
    };
    assert_eq!(error_after(None), "");
    assert_says(error_after(Some(1)), "check that its disk is mounted");
    rig.back_up_unchecked();
    assert_eq!(error_after(Some(1)), "");
}

#[simulated]
async fn results_are_recorded_after_a_short_outage_and_given_up_after_a_long_one() {
    let rig = Rig::scheduled("1h").await;
    let results = Results {
        tested_micros: Some(1),
        ..Results::default()
    };
    rig.refuse_writes_for(RELEASE_TIMEOUT / 4).await;
    assert!(store(&rig.node, TARGET, &results).await);

    rig.refuse_writes_for(2 * RELEASE_TIMEOUT).await;
    assert!(!store(&rig.node, TARGET, &Results::default()).await);
    assert_eq!(logged("could not be recorded").len(), 1);
    assert_eq!(notes::read(rig.engine(), TARGET), Some(results));
}

const KEEP_FOR: Duration = Duration::from_secs(20);
const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// A node with two chains, which counts the time.
struct Aging {
    rig: Rig,
    ages: AgeClock,
}

impl Aging {
    /// `in_force` is the `keep_for` of the last expiry, and `wanted` that of the configuration.
    async fn start(in_force: Duration, wanted: Duration) -> Aging {
        let mut rig = Rig::scheduled("1h").await;
        rig.plan_upkeep(UpkeepSettings {
            keep_for: Some(wanted),
            ..UpkeepSettings::default()
        });
        rig.set_standing(Standing::Owner);
        let results = Results {
            cluster_id: rig.engine().identity().cluster_id.to_string(),
            keep_for: Some(KeepFor::settled(Some(in_force))),
            ..Results::default()
        };
        assert!(store(&rig.node, TARGET, &results).await);
        rig.back_up_unchecked();
        rig.back_up_unchecked();
        let ages = AgeClock::new(rig.engine());
        Aging { rig, ages }
    }

    async fn begin_counting(&self) {
        let (ages, node) = (self.ages.clone(), self.rig.node.clone());
        tokio::spawn(async move { ages.keep_counting(&node, async {}).await });
        until("the count is current", || self.ages.is_current()).await;
    }

    async fn take_turn(&self) -> bool {
        let Aging { rig, ages } = self;
        let known = rig.record().await;
        take_turn(&rig.site, rig.home(), TARGET, known, false, ages).await
    }

    async fn chains_after_expiry(&self) -> usize {
        assert!(self.take_turn().await);
        self.rig.catalog().chains.len()
    }
}

#[simulated]
async fn a_chain_expires_by_the_counted_time_although_the_clock_has_jumped_ahead() {
    let aging = Aging::start(KEEP_FOR, KEEP_FOR).await;
    assert!(!aging.take_turn().await, "the node has not counted yet");
    aging.begin_counting().await;
    aging.rig.set_clock_ahead(YEAR);
    assert_eq!(aging.chains_after_expiry().await, 2);
    sleep(KEEP_FOR - Duration::from_secs(2)).await;
    assert_eq!(aging.chains_after_expiry().await, 2);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(aging.chains_after_expiry().await, 1);
}

#[simulated]
async fn a_shorter_keep_for_removes_nothing_at_first_even_after_a_jump_of_the_clock() {
    let aging = Aging::start(YEAR, Duration::from_secs(1)).await;
    aging.begin_counting().await;
    sleep(Duration::from_secs(3)).await;
    for ahead in [Duration::ZERO, 2 * YEAR] {
        aging.rig.set_clock_ahead(ahead);
        assert_eq!(aging.chains_after_expiry().await, 2);
        let results: Results = notes::read(aging.rig.engine(), TARGET).unwrap();
        assert_says(results.expiry_error, "will remove 1 backups");
    }
}

#[simulated]
async fn an_expiry_removes_nothing_from_a_location_that_the_node_must_not_use() {
    let second = Duration::from_secs(1);
    let aging = Aging::start(second, second).await;
    aging.begin_counting().await;
    sleep(3 * second).await;
    let why = || "it has the marker of a clone".to_owned();
    for standing in [Standing::Unusable(why()), Standing::LeftToOthers(why())] {
        aging.rig.set_standing(standing);
        assert!(!aging.take_turn().await);
        assert_eq!(aging.rig.catalog().chains.len(), 2);
    }
    aging.rig.set_standing(Standing::Owner);
    assert_eq!(aging.chains_after_expiry().await, 1);
}

#[simulated]
async fn a_flipped_bit_in_any_backup_of_the_newest_chain_keeps_the_older_one() {
    let rig = Rig::scheduled("1h").await;
    rig.back_up_unchecked();
    rig.back_up_unchecked();
    rig.put(1).await;
    rig.request(CLIENT).await.unwrap();
    let newest = rig.catalog().chains.remove(1);
    assert_eq!(newest.backups.len(), 2);

    for backup in &newest.backups {
        let path = rig.path_of(&format!("{}/part-000001", backup.manifest.id));
        let intact = std::fs::read(&path).unwrap();
        let mut damaged = intact.clone();
        damaged[intact.len() / 2] ^= 1;
        std::fs::write(&path, damaged).unwrap();
        let results = expiry(&rig).run(Ok(rig.backups()), Results::default());
        assert_says(results.expiry_error, "the newest chain cannot be read");
        assert_eq!(rig.catalog().chains.len(), 2);
        assert!(rig.site.found(TARGET).suspected.is_some());
        std::fs::write(&path, intact).unwrap();
    }
}

#[simulated]
async fn an_expiry_removes_nothing_if_its_turn_ends_before_or_just_after_its_last_read() {
    let rig = Rig::scheduled("1h").await;
    rig.back_up_unchecked();
    rig.back_up_unchecked();
    let mut reads = 0;
    let mut count = |_| {
        reads += 1;
        ControlFlow::Continue(())
    };
    rig.backups().verify_newest(&mut count).unwrap();

    for ends_after in 0..=reads {
        let checks_left = AtomicI64::new(ends_after);
        let job = Job {
            is_over: Box::new(move || checks_left.fetch_sub(1, Ordering::Relaxed) <= 0),
            ..expiry(&rig)
        };
        job.run(Ok(rig.backups()), Results::default());
        assert_eq!(rig.catalog().chains.len(), 2, "{ends_after} of {reads}");
    }
}

#[simulated]
async fn the_chain_that_an_expiry_has_read_does_not_give_way_to_an_unread_one() {
    let rig = Rig::scheduled("1h").await;
    rig.back_up_unchecked();
    let read = rig.back_up_unchecked();
    let operator = rig.clone();
    let once = std::sync::Once::new();
    let back_up_meanwhile = move || {
        once.call_once(|| drop(operator.back_up_unchecked()));
        false
    };
    let job = Job {
        is_over: Box::new(back_up_meanwhile),
        ..expiry(&rig)
    };
    job.run(Ok(rig.backups()), Results::default());
    let chains = rig.catalog().chains;
    assert_eq!(chains.len(), 3);
    assert_eq!(*chains[1].full(), read);
}

#[simulated]
async fn a_test_that_cannot_begin_does_not_clear_an_earlier_failure() {
    let rig = Rig::scheduled("1h").await;
    let failed = Results {
        is_unsound: true,
        ..Results::default()
    };
    let unreachable = Err("the bucket is down".to_owned());
    let results = test_on(&rig, SimDisk::new(0)).run(unreachable, failed);
    assert_eq!(results.test_error, "the bucket is down");
    assert!(results.is_unsound);
}

#[simulated]
async fn stored_results_count_only_for_the_cluster_that_has_written_them() {
    let rig = Rig::scheduled("1h").await;
    let upkeep = UpkeepSettings {
        keep_for: Some(KEEP_FOR),
        test_every: Some(YEAR),
        ..UpkeepSettings::default()
    };
    let own_id = rig.engine().identity().cluster_id.to_string();
    for (cluster_id, is_own) in [(own_id, true), ("former".to_owned(), false)] {
        let results = Results {
            cluster_id,
            is_unsound: true,
            keep_for: Some(KeepFor::settled(Some(YEAR))),
            ..Results::default()
        };
        assert!(store(&rig.node, TARGET, &results).await);
        assert_eq!(is_unsound(rig.engine(), TARGET), is_own);
        let found = local(rig.engine(), TARGET, &upkeep);
        assert_eq!(found.is_unsound, is_own);
        assert_eq!(found.keep_for.is_some(), is_own);
    }
}
