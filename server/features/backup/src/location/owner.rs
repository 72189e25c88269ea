//! Finds out whether a location is that of this cluster, and keeps it so.
//!
//! Each node reads the marker once in a *period*. The first that finds it a period old renews it. So
//! a [claim](super::claim) that keeps changing shows that some node of the cluster sees the location.
//!
//! | the marker is | this node |
//! | --- | --- |
//! | ours | takes backups, and renews it |
//! | foreign | takes none, and leaves a notice for the owner |
//! | vacant, while the claim changes | takes none: it does not see what the others see |
//! | vacant, on another [mount](super::mounts) than before | takes none: the share is not mounted |
//! | vacant, beside the backups of another history | takes none |
//! | vacant otherwise | founds a new location there |
//!
//! # Why the original wins
//!
//! A clone cannot tell itself from a cluster that has restarted. So after a start, no node renews
//! before a running original would have, and none takes a scheduled backup before a renewal.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_host::backups::error::RunError;
use calamus_host::backups::findings::Standing;
use calamus_host::backups::location::BackupLocation;
use calamus_host::backups::marker::{self, MARKER, Marker, REFUSAL, Refusal, Stored};
use calamus_host::catalog::State;
use calamus_replication::disk_reads::blocking;
use tokio::time::{Instant, timeout};
use tracing::{debug, info, warn};

use super::claim::{self, Claim, Rival, Verdict};
use super::mounts::{Place, Places};
use super::{QUORUM_LIMIT, inspect};
use crate::schedule::record;
use crate::site::Site;

const TICK: Duration = Duration::from_secs(1);
/// The period is the interval of the schedule, within these bounds.
const SHORTEST_PERIOD: Duration = Duration::from_secs(3);
const LONGEST_PERIOD: Duration = Duration::from_secs(20);
/// How long a renewal may be late.
const MARGIN: Duration = Duration::from_secs(5);
/// A location that is silent for this long counts as unusable, until it answers.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
/// A second writer counts as gone once its notice is this old. It writes one in each of its periods.
const RIVAL_SILENCE: Duration = Duration::from_secs(2 * LONGEST_PERIOD.as_secs());

/// Whether the cluster has shown since this node's start that it is no clone of a running one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Start {
    /// The node has not reached a quorum yet.
    Alone(Instant),
    /// The claim had this serial when it did.
    Waiting(u64, Instant),
    Confirmed,
}

impl Start {
    /// A node that has no claim in its own files is new, and so no clone.
    pub fn of(site: &Site, target: &str) -> Start {
        match Claim::read(site.default.engine(), target) {
            Some(_) => Start::Alone(Instant::now()),
            None => Start::Confirmed,
        }
    }
}

struct Owner<'o> {
    site: &'o Site,
    target: &'o str,
    location: &'o BackupLocation,
    name: String,
    start: &'o mut Start,
    /// The claim as last read, and since when it has had its serial.
    claim: Claim,
    claimed_at: Instant,
    /// The last founding that this node knows of.
    founded: u64,
    /// What a vacant location has had in place of the marker, and since when.
    vacancy: Option<(Stored<Marker>, Instant)>,
    /// Why this node's founding has not reached the location.
    founding_error: Option<String>,
    /// The rewound databases that the marker had at the last look.
    marked_rewound: BTreeMap<String, String>,
}

/// Runs for as long as the target has this location.
pub(super) async fn keep(
    site: &Site,
    target: &str,
    location: &BackupLocation,
    start: &mut Start,
) -> ! {
    let mut owner = Owner::new(site, target, location, start);
    let mut checked_at = None;
    loop {
        owner.read_claim();
        if checked_at.is_none_or(|at: Instant| at.elapsed() + TICK / 2 >= owner.pause()) {
            checked_at = Some(Instant::now());
            owner.check().await;
        }
        site.default.next_tick(TICK).await;
    }
}

impl<'o> Owner<'o> {
    fn new(
        site: &'o Site,
        target: &'o str,
        location: &'o BackupLocation,
        start: &'o mut Start,
    ) -> Owner<'o> {
        Owner {
            site,
            target,
            location,
            name: site.default.engine().identity().name,
            start,
            claim: Claim::default(),
            claimed_at: Instant::now(),
            founded: 0,
            vacancy: None,
            founding_error: None,
            marked_rewound: BTreeMap::new(),
        }
    }

    fn period(&self) -> Duration {
        let roots = self.site.roots.borrow();
        let interval = roots.plan(self.target).map(|plan| plan.interval());
        let interval = interval.unwrap_or_default();
        interval.clamp(SHORTEST_PERIOD, LONGEST_PERIOD)
    }

    /// If the claim is unchanged for this long, no node sees its marker. That allows for the loss of
    /// the node that has renewed last.
    fn silence_limit(&self) -> Duration {
        2 * self.period() + MARGIN
    }

    /// The time between two looks at the marker.
    fn pause(&self) -> Duration {
        let is_about_to_found = self.vacancy.is_some() && self.claimed_at.elapsed() > self.period();
        match self.site.standing(self.target) {
            Standing::Unknown | Standing::Starting => TICK,
            Standing::LeftToOthers(_) if is_about_to_found => TICK,
            Standing::Owner if self.marked_rewound != self.rewound() => TICK,
            _ if self.founded != self.claim.founded && self.vacancy.is_some() => TICK,
            _ => self.period(),
        }
    }

    fn read_claim(&mut self) {
        let claim = Claim::read_or_new(self.site.default.engine(), self.target);
        if claim.serial != self.claim.serial {
            self.claimed_at = Instant::now();
        }
        if claim.node != self.name {
            self.founding_error = None;
        }
        let rival = claim.rival.as_ref().map(|rival| rival.description.clone());
        if let Some(why) = &rival
            && self.claim.rival.is_none()
        {
            warn!(
                backup_target = self.target,
                why, "the backup location is shared"
            );
        }
        let findings = self.site.findings();
        findings.change_location(self.target, |location| location.rival = rival);
        self.claim = claim;
    }

    /// Applies all that the cluster has committed. Returns `false` without a quorum.
    async fn catch_up(&mut self) -> bool {
        let has_quorum = super::catch_up(&self.site.default).await;
        self.read_claim();
        has_quorum
    }

    /// Runs `work` on the location, and reports the location while it does not answer.
    async fn ask<T: Send + 'static>(
        &self,
        work: impl FnOnce(&BackupLocation) -> T + Send + 'static,
    ) -> T {
        let location = self.location.clone();
        let mut working = std::pin::pin!(blocking(move || work(&location)));
        loop {
            match timeout(ANSWER_LIMIT, &mut working).await {
                Ok(answer) => return answer,
                Err(_) => self.hinder(format!("{} does not answer", self.location)),
            }
        }
    }

    async fn check(&mut self) {
        let stored = match self.ask(marker::read_marker).await {
            Ok(stored) => stored,
            Err(failure) => {
                self.vacancy = None;
                return self.hinder(failure.to_line());
            }
        };
        let default = self.site.default.engine();
        let mut has_quorum = true;
        if claim::judge(default, &stored) != Verdict::Ours {
            has_quorum = self.catch_up().await;
        }
        let verdict = claim::judge(default, &stored);
        if verdict != Verdict::Vacant || !has_quorum {
            self.vacancy = None;
        }
        match (verdict, stored) {
            (Verdict::Ours, Stored::Intact(marker)) => match self.check_own_mount().await {
                Ok(()) => self.keep_own(&marker).await,
                Err(why) => self.hinder(why),
            },
            (Verdict::Foreign, Stored::Intact(marker)) => {
                let may_only_lag = !has_quorum && claim::may_be_newer(default, &marker);
                if !may_only_lag {
                    self.give_way(&marker).await;
                }
            }
            (_, stored) if has_quorum => self.consider_founding(stored).await,
            _ if self.claim.serial > 0 => self.hinder(self.explain_vacancy()),
            _ => {}
        }
    }

    /// A share may have been moved, with its backups. A marker alone on another mount was written
    /// while the share was being unmounted.
    async fn check_own_mount(&self) -> Result<(), String> {
        let place = self.ask(Place::of).await;
        let checked = Places::read(&self.site.default, self.target).check(&self.name, &place);
        if checked.is_err() && matches!(self.holds_no_backup().await, Ok(false)) {
            return Ok(());
        }
        checked
    }

    fn set_standing(&self, standing: Standing) {
        let is_refounded = self.founded != self.claim.founded;
        self.site
            .findings()
            .change_location(self.target, |location| {
                if standing.can_read() && (is_refounded || !location.standing.can_read()) {
                    location.since = Some(Instant::now());
                }
                if standing.can_read() && is_refounded {
                    location.founded = location.since;
                }
                let before = std::mem::replace(&mut location.standing, standing);
                let (backup_target, now) = (self.target, &location.standing);
                match now.problem() {
                    Some(why) if before.problem() != Some(why) => {
                        warn!(backup_target, why, "this node takes no backups to a target");
                    }
                    None if before.problem().is_some() => {
                        info!(backup_target, "this node can use the backup location again");
                    }
                    _ => {}
                }
            });
    }

    fn has_other_members(&self) -> bool {
        self.site.default.members().len() > 1
    }

    /// Records why this node cannot use the location.
    fn hinder(&self, why: String) {
        let others_may_see_it = self.has_other_members()
            && self.claim.serial > 0
            && self.claimed_at.elapsed() < self.silence_limit();
        if others_may_see_it && self.founding_error.is_none() {
            self.set_standing(Standing::LeftToOthers(why));
        } else {
            self.set_standing(Standing::Unusable(why));
        }
    }

    async fn keep_own(&mut self, marker: &Marker) {
        self.founding_error = None;
        self.marked_rewound.clone_from(&marker.rewound);
        self.read_claim();
        let may_renew = self.advance_start(marker).await;
        // A cluster without a quorum of `default` cannot renew, and its other databases need backups.
        let is_owner = match *self.start {
            Start::Confirmed => true,
            Start::Alone(since) | Start::Waiting(_, since) => {
                since.elapsed() > 2 * self.silence_limit()
            }
        };
        self.set_standing(if is_owner {
            Standing::Owner
        } else {
            Standing::Starting
        });
        self.founded = self.claim.founded;

        let is_old = self.claimed_at.elapsed() + 2 * TICK >= self.period();
        if may_renew && (is_old || self.claim.serial == 0 || marker.rewound != self.rewound()) {
            self.renew(marker).await;
        }
        let place = self.ask(Place::of).await;
        let remembering = Places::remember(&self.site.default, self.target, place);
        let _ = timeout(QUORUM_LIMIT, remembering).await;
    }

    /// Returns whether this node may renew the marker.
    async fn advance_start(&mut self, marker: &Marker) -> bool {
        match *self.start {
            Start::Alone(_) => {
                if self.catch_up().await {
                    *self.start = Start::Waiting(self.claim.serial, Instant::now());
                }
                false
            }
            Start::Waiting(serial, _) if marker.target == self.target && marker.serial > serial => {
                *self.start = Start::Confirmed;
                true
            }
            Start::Waiting(_, since) => since.elapsed() >= self.period() + MARGIN,
            Start::Confirmed => true,
        }
    }

    /// A failure changes no standing: a location that is full still needs its expiry.
    async fn renew(&mut self, found: &Marker) {
        if let Err(why) = self.try_renew(found).await {
            debug!(backup_target = self.target, why, "cannot renew the marker");
        }
    }

    async fn try_renew(&mut self, found: &Marker) -> Result<(), String> {
        if self.claim.is_ahead_of(found) {
            // If its node sees another location, completing its renewal would keep both current.
            let is_abandoned = self.claimed_at.elapsed() > self.period() + 2 * TICK;
            if self.claim.node != self.name && !is_abandoned {
                return Ok(());
            }
            self.write_marker().await?;
        }
        let now_micros = self.site.default.wall_clock().micros();
        let mut renewed = self.claim.renewed(&self.name, now_micros);
        renewed.rival = self.look_for_rival().await;
        if self.commit(renewed).await {
            self.write_marker().await?;
        }
        Ok(())
    }

    /// Returns whether `claim` is now that of this node's applied state.
    async fn commit(&mut self, claim: Claim) -> bool {
        let committing = claim.commit(&self.site.default, self.target);
        let is_committed = matches!(timeout(QUORUM_LIMIT, committing).await, Ok(Ok(true)));
        is_committed && self.catch_up().await && self.claim.serial == claim.serial
    }

    async fn write_marker(&self) -> Result<(), String> {
        let marker = Marker {
            rewound: self.rewound(),
            ..self.claim.marker(self.target)
        };
        let write = move |location: &BackupLocation| marker::write_marker(location, &marker);
        self.ask(write).await.map_err(|failure| failure.to_line())
    }

    fn rewound(&self) -> BTreeMap<String, String> {
        let mut rewound = BTreeMap::new();
        let Some(named) = self.site.named() else {
            return rewound;
        };
        for entry in named.store().applied().entries() {
            if entry.state() == State::Ready && !entry.predecessors.is_empty() {
                rewound.insert(entry.name.clone(), entry.id.clone());
            }
        }
        rewound
    }

    /// Reads the notice of a second writer, and removes one that is no longer renewed.
    async fn look_for_rival(&self) -> Option<Rival> {
        let refusal = match self.ask(marker::read_refusal).await {
            Ok(stored) => stored.intact()?,
            Err(_) => return self.claim.rival.clone(),
        };
        let mut silent_seconds = 0;
        if let Some(known) = &self.claim.rival
            && known.token == refusal.token
        {
            silent_seconds = known.silent_seconds + self.claimed_at.elapsed().as_secs().max(1);
        }
        if silent_seconds > RIVAL_SILENCE.as_secs() {
            let remove = |location: &BackupLocation| marker::remove(location, REFUSAL);
            if self.ask(remove).await.is_ok() {
                return None;
            }
        }

        let own = self.site.default.engine().identity().cluster_id.to_string();
        let who = if refusal.cluster_id == own {
            "a clone or another history of this cluster".to_owned()
        } else {
            format!("another cluster, {}", refusal.cluster_id)
        };
        let Refusal { node, address, .. } = &refusal;
        Some(Rival {
            description: format!(
                "the node {node} at {address} has tried to write backups there, and has stopped; it \
                 belongs to {who}; give that one a location of its own"
            ),
            token: refusal.token,
            silent_seconds,
        })
    }

    /// Stops, and tells the owner.
    async fn give_way(&self, marker: &Marker) {
        let default = self.site.default.engine();
        self.hinder(claim::explain_foreign(default, marker));
        let identity = default.identity();
        let refusal = Refusal {
            cluster_id: identity.cluster_id.to_string(),
            node: identity.name,
            address: identity.advertise,
            token: format!("{:016x}", rand::random::<u64>()),
        };
        let write = move |location: &BackupLocation| marker::write_refusal(location, &refusal);
        if let Err(failure) = self.ask(write).await {
            debug!(
                why = failure.why,
                "cannot tell the owner of a backup location"
            );
        }
    }

    fn explain_vacancy(&self) -> String {
        if let Some(why) = &self.founding_error {
            return why.clone();
        }
        format!(
            "{} is not the location that the cluster uses, because it lacks the current `{MARKER}`; \
             mount the share on this node, or correct its URL",
            self.location
        )
    }

    async fn consider_founding(&mut self, stored: Stored<Marker>) {
        let since = match self.vacancy.take() {
            Some((known, since)) if known == stored => since,
            _ => Instant::now(),
        };
        self.vacancy = Some((stored.clone(), since));

        let place = self.ask(Place::of).await;
        let places = Places::read(&self.site.default, self.target);
        if stored != Stored::Blank
            && let Err(why) = places.check(&self.name, &place)
        {
            return self.hinder(why);
        }

        // An outdated marker may be one that a clone keeps renewing.
        let has_marker = matches!(stored, Stored::Intact(_));
        let silent_for = since.elapsed().min(self.claimed_at.elapsed());
        let others_may_use_one = self.has_other_members() && silent_for < self.silence_limit();
        let is_claimed = self.claim.serial > 0;
        if (is_claimed && others_may_use_one) || (has_marker && silent_for < self.silence_limit()) {
            // Another node may be in the middle of a founding.
            let is_news = since.elapsed() < 2 * TICK;
            if !is_news || self.site.standing(self.target) != Standing::Unknown {
                self.hinder(self.explain_vacancy());
            }
            return;
        }

        let is_empty = match self.holds_no_backup().await {
            Ok(is_empty) => is_empty,
            Err(error) => return self.hinder(error.to_line()),
        };
        // An earlier release has left no claim. The nodes that see its backups go first.
        let record = record::local(self.site.default.engine(), self.target);
        let has_lost_backups = is_empty && record.success_micros.is_some();
        if has_lost_backups && others_may_use_one {
            return self.set_standing(Standing::LeftToOthers(self.explain_vacancy()));
        }
        let was_emptied = has_lost_backups && places.has_url_of(&place);
        self.found(was_emptied).await;
    }

    /// Fails if the location has the backups of `default` of another history.
    async fn holds_no_backup(&self) -> Result<bool, RunError> {
        let roots = self.site.roots.borrow().clone();
        let target = self.target.to_owned();
        let default = self.site.default.engine().clone();
        let list = move || Ok(roots.open(&target, None)?.list_for(&default)?);
        let listed: Result<_, RunError> = blocking(list).await;
        Ok(listed?.chains.is_empty())
    }

    async fn found(&mut self, was_emptied: bool) {
        let now_micros = self.site.default.wall_clock().micros();
        if !self
            .commit(self.claim.refounded(&self.name, now_micros))
            .await
        {
            return;
        }
        if let Err(why) = self.write_marker().await {
            self.founding_error = Some(why.clone());
            return self.hinder(why);
        }
        self.vacancy = None;
        self.founding_error = None;
        *self.start = Start::Confirmed;
        info!(backup_target = self.target, location = %self.location, "claimed a backup location");
        if was_emptied {
            let what = "the location was empty, so all earlier backups there are gone";
            inspect::note_gap(self.site.findings(), self.target, "", what.to_owned());
        }
        self.keep_own(&Marker {
            rewound: self.rewound(),
            ..self.claim.marker(self.target)
        })
        .await;
    }
}

#[cfg(test)]
#[path = "owner_test.rs"]
mod owner_test;
