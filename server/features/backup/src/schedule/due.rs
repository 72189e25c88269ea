//! Decides whether a backup is due, and whether this node may claim it. Implements the table in
//! [`super`].

use std::time::Duration;

use calamus_host::backups::error::RunError;
use calamus_host::backups::settings::ScheduleSettings;
use calamus_host::peer::clock;
use calamus_proto::v1::RunKind;
use tokio::time::Instant;

use super::record::Record;
use super::{LEADER_DELAY, LEASE, RETRY};

/// A node that considers claiming a backup.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claimant {
    pub(super) raft_id: u64,
    /// Whether the node is the leader and has other members.
    pub(super) leads_others: bool,
    /// How long the record has been unchanged.
    pub(super) unchanged_for: Duration,
    /// How long the backup has been due.
    pub(super) due_for: Duration,
}

/// When this process started its last successful full backup and its last successful backup of any
/// kind, and when it last failed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OwnTurns {
    full: Option<Instant>,
    success: Option<Instant>,
    failed: Option<Instant>,
}

impl OwnTurns {
    pub(super) fn note(&mut self, kind: RunKind, began: Instant, result: &Result<(), RunError>) {
        match result {
            Ok(()) if kind == RunKind::Full => {
                self.full = Some(began);
                self.success = Some(began);
            }
            Ok(()) => self.success = Some(began),
            Err(RunError::Busy { .. } | RunError::Ending) => {}
            Err(_) => self.failed = Some(Instant::now()),
        }
    }
}

/// Whether `every` has passed since the time in the record, and since this node's own turn.
fn has_passed(agreed: Option<u64>, own: Option<Instant>, every: Duration, now_micros: u64) -> bool {
    let ages = [
        agreed.and_then(|since| clock::age(since, now_micros)),
        own.map(|since| since.elapsed()),
    ];
    ages.into_iter().flatten().all(|age| age >= every)
}

/// Whether the schedule pauses after a failure. It does not if the location has been usable only
/// `since` that failure.
pub(super) fn awaits_retry(
    record: &Record,
    now_micros: u64,
    own: OwnTurns,
    since: Option<Instant>,
) -> bool {
    let pause = since.map_or(RETRY, |since| since.elapsed().min(RETRY));
    record.failed_micros > 0
        && !has_passed(Some(record.failed_micros), own.failed, pause, now_micros)
}

/// The kind of backup that is due at `now_micros`. A full backup has priority, and also counts as
/// an incremental one.
pub(super) fn kind_due(
    schedule: ScheduleSettings,
    record: &Record,
    now_micros: u64,
    own: OwnTurns,
) -> Option<RunKind> {
    let passed = |agreed, own, every| has_passed(agreed, own, every, now_micros);
    if let Some(every) = schedule.full_every
        && passed(record.full_micros, own.full, every)
    {
        return Some(RunKind::Full);
    }
    if let Some(every) = schedule.incremental_every
        && passed(record.success_micros, own.success, every)
    {
        return Some(RunKind::Incremental);
    }
    None
}

/// Whether this node may claim a due backup.
pub(super) fn may_claim(record: &Record, claimant: Claimant) -> bool {
    match &record.running {
        Some(running) => running.raft_id == claimant.raft_id || claimant.unchanged_for >= LEASE,
        None => !claimant.leads_others || claimant.due_for >= LEADER_DELAY,
    }
}

#[cfg(test)]
mod tests {
    use super::super::record::Claim;
    use super::*;

    const HOUR: u64 = 3_600_000_000;

    fn schedule(full_hours: Option<u64>, incremental_hours: Option<u64>) -> ScheduleSettings {
        let hours = |hours: u64| Duration::from_secs(hours * 3600);
        ScheduleSettings {
            full_every: full_hours.map(hours),
            incremental_every: incremental_hours.map(hours),
            bytes_per_second: None,
        }
    }

    #[test]
    fn a_full_backup_has_priority_and_counts_as_incremental() {
        let both = schedule(Some(10), Some(1));
        let after = |full: u64, success: u64| Record {
            full_micros: Some(full * HOUR),
            success_micros: Some(success * HOUR),
            ..Record::default()
        };
        let cases = [
            (both, Record::default(), 0, Some(RunKind::Full)),
            (both, after(100, 100), 100, None),
            (both, after(100, 100), 101, Some(RunKind::Incremental)),
            (both, after(100, 109), 110, Some(RunKind::Full)),
            (both, after(100, 100), 90, Some(RunKind::Full)), // Dated by a clock that was ahead.
            (
                schedule(None, Some(1)),
                Record::default(),
                0,
                Some(RunKind::Incremental),
            ),
            (schedule(Some(10), None), after(100, 100), 109, None),
            (
                schedule(Some(10), None),
                after(100, 100),
                110,
                Some(RunKind::Full),
            ),
        ];
        for (schedule, record, hour, due) in cases {
            assert_eq!(
                kind_due(schedule, &record, hour * HOUR, OwnTurns::default()),
                due,
                "{record:?} at {hour}"
            );
        }
    }

    #[test]
    fn a_failed_backup_is_retried_after_a_delay() {
        let failed = Record {
            failed_micros: 100 * HOUR,
            ..Record::default()
        };
        let retry = u64::try_from(RETRY.as_micros()).unwrap();
        let awaits =
            |after, since| awaits_retry(&failed, 100 * HOUR + after, OwnTurns::default(), since);
        assert!(awaits(retry - 1, None));
        assert!(!awaits(retry, None));
        assert!(
            !awaits(retry - 1, Some(Instant::now())),
            "the location has come back"
        );
    }

    #[test]
    fn a_turn_that_could_not_begin_is_neither_a_failure_nor_a_success() {
        let mut own = OwnTurns::default();
        let target = "cold".to_owned();
        for error in [RunError::Busy { target }, RunError::Ending] {
            own.note(RunKind::Full, Instant::now(), &Err(error));
            assert_eq!([own.full, own.success, own.failed], [None; 3]);
        }
        own.note(RunKind::Full, Instant::now(), &Err(RunError::Broken));
        assert!(own.failed.is_some());
    }

    #[test]
    fn nodes_whose_clocks_disagree_make_one_backup_a_period_each() {
        let other_node = Record {
            full_micros: Some(100 * HOUR),
            success_micros: Some(100 * HOUR),
            ..Record::default()
        };
        let mut own = OwnTurns::default();
        own.note(RunKind::Full, Instant::now(), &Ok(()));
        for hour in [1, 9_000] {
            assert_eq!(
                kind_due(schedule(Some(10), Some(1)), &other_node, hour * HOUR, own),
                None
            );
        }
    }

    #[test]
    fn claims_follow_the_table() {
        let by = |raft_id| Record {
            running: Some(Claim {
                raft_id,
                name: "x".to_owned(),
                renewed: 1,
            }),
            ..Record::default()
        };
        let unclaimed = Record::default();
        let [short, long] = [Duration::ZERO, LEASE];
        // Columns: record, leads others, unchanged for, due for, may claim.
        let cases = [
            (&unclaimed, false, short, short, true),
            (&unclaimed, true, short, short, false),
            (&unclaimed, true, short, LEADER_DELAY, true),
            (&by(7), false, short, short, true),
            (&by(7), true, short, short, true),
            (&by(8), false, short, long, false),
            (&by(8), true, short, long, false),
            (&by(8), false, long, short, true),
            (&by(8), true, long, long, true),
        ];
        for (record, leads_others, unchanged_for, due_for, ours) in cases {
            let claimant = Claimant {
                raft_id: 7,
                leads_others,
                unchanged_for,
                due_for,
            };
            assert_eq!(may_claim(record, claimant), ours, "{record:?} {claimant:?}");
        }
    }
}
