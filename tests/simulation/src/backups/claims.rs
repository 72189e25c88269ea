//! Restores the moments that health reports as restorable.
//!
//! A report says how old its listing is, and cannot know of a later loss. So the restore may use any
//! content that the location has had since then. It must give a state of this cluster's history, with
//! all writes that were acknowledged before the moment, and none that began after it.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::{Disk, SimDisk};
use calamus_engine::TxnId;
use calamus_engine::backup::{
    BackupOptions, Backups, DirectoryStore, NewNode, Position, RestoreOptions, RestorePoint,
};
use calamus_proto::v1::{HealthResponse, Restorable, TimeRange};
use tokio::time::sleep;

use super::writer::Writer;
use crate::cluster::share::ROOT;
use crate::cluster::{cluster, directory};
use crate::databases::renewal::health_at;
use crate::databases::{PATIENCE, entry_of, fail, insist};
use crate::kernel;
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

/// A node may answer from a survey that it has made for an earlier caller.
const SURVEY_AGE: Duration = Duration::from_secs(1);
/// An expiry that has begun ends within this time.
const EXPIRY_TIME: Duration = Duration::from_secs(1);
/// A database has one writer here, besides the few writes of its nodes.
const MOST_IN_A_FRAME: u64 = 16;

pub fn claim_about<'a>(found: &'a HealthResponse, writer: &Writer) -> Option<&'a Restorable> {
    let database = found.databases.iter().find(|one| one.id == writer.id)?;
    database.restorable.first()
}

pub async fn keep_checking(writers: &[Writer]) -> ! {
    loop {
        sleep(time_between(200.0, 2000.0)).await;
        let asked_at = kernel::now();
        let Some(found) = health_at(one_of(&cluster().members())).await else {
            continue;
        };
        let writer = &writers[rand::random_range(0..writers.len())];
        let Some(claim) = claim_about(&found, writer).filter(|claim| !claim.ranges.is_empty())
        else {
            continue;
        };
        let age = Duration::from_millis(claim.age_millis) + SURVEY_AGE;
        let listed_at = asked_at.saturating_sub(age);
        let contents = cluster().share.lock().contents_since(listed_at);
        let point = one_of(&points_in(&one_of(&claim.ranges)));
        check(writer, claim, point, contents).await;
    }
}

/// After all has healed, each newest range must restore from the location as it is.
pub async fn check_last(writers: &[Writer], allows_no_gap: bool) {
    let ask = async || health_at(cluster().members()[0]).await.ok_or("no answer");
    let found = insist("ask for the health", PATIENCE, ask).await;
    let content = cluster().share.lock().content();
    for writer in writers {
        let claim = claim_about(&found, writer).expect("all was backed up");
        if allows_no_gap {
            require_no_gap(writer, claim).await;
        }
        let newest = claim.ranges.last().expect("all was backed up");
        check(
            writer,
            claim,
            RestorePoint::Time(newest.until_micros),
            vec![content.clone()],
        )
        .await;
    }
}

/// An expiry removes a chain from its end, so a listing beside it may still find the beginning. That
/// is no gap if the rest goes too.
async fn require_no_gap(writer: &Writer, claim: &Restorable) {
    let violation = format!("the backups of {} have a gap: {claim:?}", writer.name);
    let older = match &claim.ranges[..] {
        [_] => return,
        [older, _] => older,
        _ => fail(violation),
    };
    sleep(EXPIRY_TIME).await;
    let content = cluster().share.lock().content();
    let path = path_of(writer);
    let point = RestorePoint::Txn(TxnId(older.first_txn));
    let restored = tokio::task::spawn_blocking(move || restore(content, &path, point)).await;
    require!(
        restored.expect("a panic ends the run").is_err(),
        "{violation}"
    );
}

fn path_of(writer: &Writer) -> PathBuf {
    let mut path = PathBuf::from(ROOT);
    if !writer.id.is_empty() {
        path.push(format!("databases/{}.{}", writer.name, writer.id));
    }
    path
}

fn points_in(range: &TimeRange) -> [RestorePoint; 5] {
    let moment = || RestorePoint::Time(rand::random_range(range.from_micros..=range.until_micros));
    [
        RestorePoint::Time(range.from_micros),
        RestorePoint::Time(range.until_micros),
        moment(),
        moment(),
        RestorePoint::Txn(TxnId(rand::random_range(range.first_txn..=range.last_txn))),
    ]
}

async fn check(writer: &Writer, claim: &Restorable, point: RestorePoint, contents: Vec<SimDisk>) {
    let what = format!("the restore of {} to {point:?}", writer.name);
    let path = path_of(writer);
    let restore_any = move || {
        let mut errors = Vec::new();
        for content in contents {
            match restore(content, &path, point) {
                Ok(restored) => return Ok(restored),
                Err(error) => errors.push(error),
            }
        }
        Err(errors)
    };
    let restored = tokio::task::spawn_blocking(restore_any)
        .await
        .expect("a panic ends the run");
    let restored = restored
        .unwrap_or_else(|errors| fail(format!("{what} fails, despite {claim:?}: {errors:?}")));
    trace::note(format_args!("{what} gives txn {}", restored.txn_id));
    trace::count("restores of a moment that health has reported", 1);

    check_history(&what, writer, &restored);
    match point {
        RestorePoint::Txn(txn) => {
            // A restore ends with a whole frame, and a frame may hold several transactions.
            let ends_frame = claim.ranges.iter().any(|range| range.last_txn == txn.0);
            let slack = if ends_frame { 0 } else { MOST_IN_A_FRAME - 1 };
            let expected = txn.0.saturating_sub(slack)..=txn.0;
            require!(
                expected.contains(&restored.txn_id),
                "{what} gives {restored:?}"
            );
        }
        RestorePoint::Time(micros) => {
            let against = writer.write_against(restored.txn_id, micros);
            require!(
                against.is_none(),
                "{what} gives {restored:?}, despite {against:?}"
            );
        }
        _ => unreachable!("no such point is drawn"),
    }
}

/// The chain value covers all entries, so the state of a clone fails here.
pub(super) fn check_history(what: &str, writer: &Writer, restored: &Position) {
    let Some(last) = restored.log_id() else {
        return;
    };
    let named = (!writer.id.is_empty()).then(|| {
        let founding = entry_of(&writer.id).founding.clone().expect("it is ready");
        cluster().register.lock().ledger_of(&founding.cluster_id)
    });
    let mut ledger = named.as_deref().unwrap_or(&cluster().ledger).lock();
    ledger.has_committed(what, (0, last.index), restored.chain);
    ledger.has_applied(what, (0, last.index), restored.digest);
}

fn restore(content: SimDisk, path: &Path, point: RestorePoint) -> Result<Position, String> {
    let store = DirectoryStore::new(Arc::new(content), path);
    let backups = Backups::new(Arc::new(store), BackupOptions::default());
    let node = NewNode {
        name: "restored",
        listen: "127.0.0.1:1",
        advertise: "127.0.0.1:1",
        membership: None,
    };
    let mut options = RestoreOptions::default();
    options.point = point;
    cluster().plan.sizes.apply(&mut options.engine);
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(0));
    let report = backups.restore(&disk, directory(), node, &options, &mut |_| {
        ControlFlow::Continue(())
    });
    report
        .map(|report| report.restored)
        .map_err(|error| error.to_string())
}
