//! Learns from the exchanges with the holders when a stand-by copy must follow.
//!
//! Each answer names the open databases, and now and then it describes all. A copy follows while a
//! holder is open, and opens the holders only if it needs them. So an idle database closes on both
//! sites.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_proto::copies::v1::{ExchangeRequest, ExchangeResponse};
use calamus_relay::registry::covers_named_databases;
use tokio::time::Instant;

use crate::catalog::{Catalog, CopyReport, Entry, EntryRules};
use crate::copies::outsider::Outsider;
use crate::copies::{BRIEFLY, Copies};

/// How often a member is asked about its closed copies too.
const SURVEY_PERIOD: Duration = Duration::from_secs(10);
/// How soon it is asked again while a copy has not been compared with its holders.
const HURRIED_PERIOD: Duration = Duration::from_secs(1);
/// A member keeps a stand-by copy for this long, because a switch may be about to need it.
const SPARE_TIME: Duration = Duration::from_secs(600);

/// What the exchange with one member remembers.
#[derive(Default)]
pub struct Listener {
    surveyed_at: Option<Instant>,
    /// The version of the catalog with which a survey last covered every copy.
    covered_version: Option<u64>,
    is_surveying: bool,
}

impl Copies {
    /// Adds to `request` what the stand-by copies of this node need to know.
    pub(in crate::copies) fn ask_for_outsiders(
        &self,
        listener: &mut Listener,
        request: &mut ExchangeRequest,
    ) {
        let follows = self.has_outsiders.load(Ordering::Relaxed)
            && covers_named_databases(self.default.node.engine());
        let is_covered = listener.covered_version == Some(request.catalog_version);
        let period = if is_covered {
            SURVEY_PERIOD
        } else {
            HURRIED_PERIOD
        };
        let is_due = listener.surveyed_at.is_none_or(|at| at.elapsed() >= period);
        listener.is_surveying = follows && is_due;
        request.describe |= listener.is_surveying;
        request.describe_awake = follows;
    }

    /// Takes the answer of the member `node`, if it has given one.
    pub(in crate::copies) fn hear_for_outsiders(
        self: &Arc<Self>,
        listener: &mut Listener,
        node: &str,
        answer: Option<&ExchangeResponse>,
    ) {
        let Some(answer) = answer else {
            *listener = Listener::default();
            return;
        };
        let catalog = self.store.applied();
        let mut are_all_known = true;
        for report in &answer.copies {
            are_all_known &= self.hear_holder(&catalog, node, report);
        }
        if listener.is_surveying {
            listener.surveyed_at = Some(Instant::now());
            listener.covered_version = if are_all_known {
                Some(catalog.version())
            } else {
                None
            };
        }
    }

    /// Returns `false` if the report has come before this node has measured its copy.
    fn hear_holder(self: &Arc<Self>, catalog: &Catalog, node: &str, report: &CopyReport) -> bool {
        let Some(entry) = catalog.get(&report.id).filter(|entry| entry.runs_on(node)) else {
            return true;
        };
        let Some(copy) = self.by_id.lock().get(&entry.id).cloned() else {
            return !self.is_standby();
        };
        let mut facts = copy.facts.lock();
        if !facts.outsider.follows(entry, &self.this.name) {
            return facts.outsider.measure.is_some()
                || !facts.outsider.applies_to(entry, &self.this.name);
        }
        if report.is_open {
            facts.hear_keep_open(BRIEFLY);
        }
        compare(&mut facts.outsider, entry, node, report);
        self.note_if_needless(&mut facts.outsider, catalog, entry);
        drop(facts);
        self.awake.add(&copy);
        self.start_due_job(&copy);
        true
    }

    /// Notes whether the copy is due for its deletion.
    fn note_if_needless(&self, outsider: &mut Outsider, catalog: &Catalog, entry: &Entry) {
        let is_complete =
            entry.is_settled && entry.wanted().count() >= entry.wanted_copies as usize;
        let is_spare = !self.is_standby() && is_complete && catalog.marked_nodes().next().is_none();
        if is_spare {
            outsider.spare_since.get_or_insert_with(Instant::now);
        } else {
            outsider.spare_since = None;
        }
        outsider.is_needless = outsider
            .spare_since
            .is_some_and(|since| since.elapsed() > SPARE_TIME);
    }
}

/// Compares a copy with that of the holder `node`.
fn compare(outsider: &mut Outsider, entry: &Entry, node: &str, report: &CopyReport) {
    let stands_by = outsider
        .measure
        .as_ref()
        .is_some_and(|measure| measure.stands_by);
    if !stands_by {
        outsider.is_behind = true;
        return;
    }
    let Some(own) = outsider.status() else {
        outsider.is_behind = true;
        return;
    };
    if !report.problem.is_empty() {
        return;
    }
    let Some(theirs) = &report.status else {
        return;
    };
    if theirs.timeline != outsider.newest.0 || theirs.applied_txn > outsider.newest.1 {
        outsider.newest = (theirs.timeline, theirs.applied_txn);
    }
    if theirs.timeline != own.timeline || theirs.applied_txn > own.applied_txn {
        // A follower of an open database is always a little behind.
        outsider.is_behind |= !report.is_open || outsider.follower.strong_count() == 0;
        return;
    }

    outsider
        .level_with
        .retain(|holder, _| entry.runs_on(holder));
    outsider.level_with.insert(node.to_owned(), Instant::now());
    let mut moments: Vec<Instant> = outsider.level_with.values().copied().collect();
    moments.sort_unstable();
    let of_majority = moments.into_iter().nth_back(entry.wanted().count() / 2);
    outsider.current_at = outsider.current_at.max(of_majority);
}
