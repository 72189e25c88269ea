//! Whether a database survives the loss of a zone.
//!
//! It does if the copies that count outside each zone are a majority: see `quorum`. Each copy that
//! counts has just answered, so its zone is known.

use std::collections::BTreeMap;

use calamus_proto::v1::HealthLevel::Degraded;

use super::group::Group;
use super::quorum::Quorum;
use super::{Findings, kind};

/// With fewer zones, one of them has at least half of the copies, wherever those are.
const ZONES_NEEDED: usize = 3;

/// Returns `None` if the answer is unknown.
pub(super) fn assess(
    group: &Group<'_>,
    quorum: &Quorum<'_>,
    findings: &mut Findings,
) -> Option<bool> {
    let tolerates = quorum.tolerates?;
    let mut copies_by_zone = BTreeMap::<&str, i32>::new();
    for node in &quorum.counting {
        *copies_by_zone.entry(group.zone_of(node)?).or_default() += 1;
    }
    let (zone, copies) = copies_by_zone.into_iter().max_by_key(|(_, count)| *count)?;
    let survives = copies <= tolerates;

    // A copy that is down has a finding already. And a database with one or two copies, or in a cluster
    // with too few zones, is as its operator has chosen.
    let is_complete = quorum.counting.len() == group.voters.len();
    let could_survive = tolerates > 0 && group.zones_of_voters() >= ZONES_NEEDED;
    if !survives && is_complete && could_survive && !group.is_dropped {
        let text = format!(
            "the loss of the zone {zone} would take its quorum, with {copies} of its {} voters",
            group.voters.len()
        );
        findings.add(kind::ZONE, Degraded, text);
    }
    Some(survives)
}
