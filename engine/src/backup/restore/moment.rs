//! Which transaction was the last at a moment.
//!
//! Each record has the time of its leader. A *crossing* is a place in the log where that time passes the moment: the record
//! before it is not later than the moment, and the record after it is. With right clocks there is exactly one.
//!
//! A clock that was wrong adds a jump forward, when it goes ahead or when it is corrected after being behind. The jump crosses
//! every moment that it skips, and it is at least as wide as the clock was wrong. So the narrowest crossing wins. A jump wins
//! only where the database was idle for longer than the error of the clock, or for a moment between the last record before
//! the wrong time and the first after it. Such a moment gets the state before the wrong time: that may lack writes, and has no
//! later ones. The caller learns that the times were out of order.
//!
//! The time before the first backup, after the last one, and in a gap between chains are crossings too, with no state.
//!
//! Manifests say which increments must be read: those that begin before the moment and end after it, and those that end
//! earlier than they begin.

use std::ops::Range;

use calamus_disk::ids::TxnId;

use super::plan;
use crate::backup::catalog::Catalog;
use crate::backup::error::{ChainError, RestoreError};
use crate::backup::id::rfc3339;
use crate::backup::reader::{Input, Piece};
use crate::backup::manifest::Manifest;
use crate::backup::output::manifest_name;
use crate::backup::progress::{Meter, Stage};
use crate::backup::track::Track;
use crate::backup::{BackupId, Backups};

/// A search for one moment.
struct Search {
    micros: u64,
    /// The width of each crossing in microseconds, and the transaction before it if the backups have that state.
    crossings: Vec<(u64, Option<TxnId>)>,
    /// The last transactions before the time went back.
    set_back_after: Vec<TxnId>,
    /// The times that the last such step went back over.
    set_back: Range<u64>,
}

impl Backups {
    /// The last transaction at `micros` since 1970, and those near it after which the time goes back.
    pub(super) fn txn_at(
        &self,
        catalog: &Catalog,
        upto: Option<&BackupId>,
        micros: u64,
        meter: &mut Meter<'_>,
    ) -> Result<(TxnId, Vec<TxnId>), RestoreError> {
        let chains = plan::chains(catalog, upto)?;
        let mut search = Search { micros, crossings: Vec::new(), set_back_after: Vec::new(), set_back: 0..0 };
        search.around(&plan::stretches(&chains));
        for manifest in chains.iter().flat_map(|chain| &chain[1..]).map(|backup| &backup.manifest) {
            let (from, to) = (manifest.start.wall_time_micros, manifest.end.wall_time_micros);
            if (from..to).contains(&micros) || to < from {
                let known = search.crossings.len();
                match self.search_in(manifest, &mut search, meter) {
                    // Damage after the moment is no obstacle.
                    Err(RestoreError::Chain(ChainError::Damaged { .. })) if search.crossings.len() > known => {}
                    read => read?,
                }
            }
        }
        let best = search.crossings.iter().min_by_key(|(width, txn)| (*width, std::cmp::Reverse(*txn)));
        if let Some((_, Some(txn))) = best {
            return Ok((*txn, search.set_back_after));
        }
        // The log may end with a clock that is behind. A backup from just before that knows how long its state lasted.
        let lasted = |made: &&Manifest| {
            search.set_back_after.contains(&TxnId(made.end.txn_id))
                && (made.end.wall_time_micros..=made.as_of_micros).contains(&micros)
        };
        if let Some(made) = chains.iter().copied().flatten().map(|backup| &backup.manifest).find(lasted) {
            return Ok((TxnId(made.end.txn_id), search.set_back_after));
        }
        // The moment may be in a backup that is damaged.
        let before = chains.iter().rfind(|chain| chain[0].manifest.end.wall_time_micros <= micros);
        plan::check_since(catalog, upto, &before.unwrap_or(&chains[0])[0].manifest)?;
        let there = plan::spans(&chains, |first, last| {
            format!("{} to {}", rfc3339(first.end.wall_time_micros), rfc3339(complete_until(last)))
        });
        let clock =
            search.set_back_after.last().map(|txn| format!("; a clock was set back after txn {txn}: ask for a txn"));
        let there = there + &clock.unwrap_or_default();
        let why = if before.is_none() { ": the oldest chain begins with a later transaction" } else { "" };
        Err(RestoreError::Point(format!("no backup has the moment {}{why}; the backups have {there}", rfc3339(micros))))
    }

    /// Adds the crossings within an increment.
    fn search_in(&self, manifest: &Manifest, search: &mut Search, meter: &mut Meter<'_>) -> Result<(), RestoreError> {
        meter.more(manifest.stored_bytes);
        let mut track = Track::new(manifest.start.state(), manifest.timeline());
        let mut input = Input::new(&self.store, manifest)?;
        while let Some((piece, stored)) = input.next()? {
            let Piece::Frames(frames) = piece else { continue };
            for frame in &frames {
                let (txn, from) = (track.state.txn_id, track.state.wall_time_micros);
                track.take(frame).map_err(|what| ChainError::damaged(manifest_name(&manifest.backup_id()), what))?;
                let to = track.state.wall_time_micros;
                if to < from {
                    search.set_back_after.push(txn);
                    search.set_back = to..from;
                } else if (from..to).contains(&search.micros) {
                    search.cross(txn, from, to);
                }
            }
            meter.moved(Stage::Frames, stored)?;
        }
        Ok(())
    }
}

impl Search {
    /// Adds the crossing after `txn`, at which the time goes `from` before the moment `to` after it.
    fn cross(&mut self, txn: TxnId, from: u64, to: u64) {
        let Range { start: fell_to, end: fell_from } = self.set_back;
        // A jump that undoes most of a step back, and is about as wide, corrects a clock that was behind.
        let corrects =
            from < fell_to.midpoint(fell_from) && fell_from <= self.micros && (to - from) / 2 <= fell_from - fell_to;
        self.crossings.push((to - from, if corrects { self.set_back_after.last().copied() } else { Some(txn) }));
    }

    /// Adds the crossings before, between and after the stretches that the backups cover.
    fn around(&mut self, stretches: &[(&Manifest, &Manifest)]) {
        let begins = |number: usize| stretches.get(number).map(|(first, _)| first.end.wall_time_micros);
        if let Some(begin) = begins(0).filter(|begin| self.micros < *begin) {
            self.crossings.push((begin - self.micros, None));
        }
        for (number, (_, last)) in stretches.iter().enumerate() {
            let (end, until) = (last.end.wall_time_micros, complete_until(last));
            if (end..=until).contains(&self.micros) {
                self.crossings.push((until - end, Some(TxnId(last.end.txn_id))));
            } else if until < self.micros && begins(number + 1).is_none_or(|next| self.micros < next) {
                self.crossings.push((begins(number + 1).unwrap_or(self.micros) - until, None));
            }
        }
    }
}

/// The moment up to which a backup lacks nothing.
fn complete_until(manifest: &Manifest) -> u64 {
    manifest.as_of_micros.max(manifest.end.wall_time_micros)
}
