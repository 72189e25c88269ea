//! Which backups a restore reads.

use calamus_disk::ids::TxnId;

use crate::backup::BackupId;
use crate::backup::catalog::{Backup, BackupProblem, Catalog};
use crate::backup::error::{ChainError, RestoreError};
use crate::backup::manifest::Manifest;

/// The full backup and the increments that lead to transaction `until`, or to the end, in order.
///
/// What cannot be relied on and is not older than the full backup may have been an increment of it: then the restore is refused,
/// so that it never ends earlier than it was told to. A caller that names the last backup, `upto`, has made that decision.
pub(in crate::backup) fn members<'c>(
    catalog: &'c Catalog,
    upto: Option<&BackupId>,
    until: Option<TxnId>,
) -> Result<Vec<&'c Backup>, RestoreError> {
    let chains = chains(catalog, upto)?;
    let begun = || chains.iter().filter(|chain| until.is_none_or(|txn| chain[0].manifest.end.txn_id <= txn.0));
    let holding = begun().rfind(|chain| until.is_none_or(|txn| holds(chain, txn.0)));
    let chain = *holding.or_else(|| begun().next_back()).unwrap_or(&chains[0]);
    check_since(catalog, upto, &chain[0].manifest)?;
    let Some(txn) = until else { return Ok(chain.iter().collect()) };
    if holding.is_none() {
        let there = spans(&chains, |first, last| format!("txn {} to {}", first.end.txn_id, last.end.txn_id));
        return Err(RestoreError::Point(format!("no backup has txn {txn}; the backups have {there}")));
    }
    let last = chain.partition_point(|backup| backup.manifest.end.txn_id < txn.0);
    Ok(chain[..=last].iter().collect())
}

/// The chains that a restore may use, oldest first; at least one.
pub(super) fn chains<'c>(catalog: &'c Catalog, upto: Option<&BackupId>) -> Result<Vec<&'c [Backup]>, RestoreError> {
    let Some(id) = upto else {
        if catalog.chains.is_empty() {
            return Err(catalog.problems.first().map_or(RestoreError::NoBackup, refused));
        }
        return Ok(catalog.chains.iter().map(|chain| &chain.backups[..]).collect());
    };
    for chain in &catalog.chains {
        if let Some(place) = chain.backups.iter().position(|backup| backup.manifest.id == id.as_str()) {
            return Ok(vec![&chain.backups[..=place]]);
        }
    }
    match catalog.problems.iter().find(|problem| problem.id == *id) {
        Some(problem) => Err(refused(problem)),
        None => Err(RestoreError::Point(format!("there is no complete backup {id}; list those that there are"))),
    }
}

/// Refuses if a backup from `full` on cannot be relied on, unless the caller has named the last one.
pub(super) fn check_since(catalog: &Catalog, upto: Option<&BackupId>, full: &Manifest) -> Result<(), RestoreError> {
    let full = full.backup_id();
    let problem = catalog.problems.iter().find(|problem| upto.is_none() && problem.id >= full);
    problem.map_or(Ok(()), |problem| Err(refused(problem)))
}

fn refused(problem: &BackupProblem) -> RestoreError {
    ChainError::damaged(&problem.object, &problem.what).into()
}

fn holds(chain: &[Backup], txn_id: u64) -> bool {
    (chain[0].manifest.end.txn_id..=chain[chain.len() - 1].manifest.end.txn_id).contains(&txn_id)
}

/// The stretches of history that the chains cover without a gap, each by its first and last backup.
pub(super) fn stretches<'c>(chains: &[&'c [Backup]]) -> Vec<(&'c Manifest, &'c Manifest)> {
    let mut found: Vec<(&Manifest, &Manifest)> = Vec::new();
    for chain in chains {
        let (first, last) = (&chain[0].manifest, &chain[chain.len() - 1].manifest);
        match found.last_mut().filter(|(_, end)| first.end.txn_id <= end.end.txn_id) {
            Some((_, end)) if end.end.txn_id <= last.end.txn_id => *end = last,
            // A node that lagged made this chain.
            Some(_) => {}
            None => found.push((first, last)),
        }
    }
    found
}

/// The [`stretches`] in words.
pub(super) fn spans(chains: &[&[Backup]], words: impl Fn(&Manifest, &Manifest) -> String) -> String {
    stretches(chains).into_iter().map(|(first, last)| words(first, last)).collect::<Vec<_>>().join(", and ")
}
