//! The parent's side, on members and on replicas alike.
//!
//! A child gets only frames that this node has applied, and so only committed ones. Nothing here
//! waits for it: a child that lags beyond the journal is seeded. It pins the journal only until it
//! has caught up after that copy.

mod child;
#[cfg(test)]
mod child_test;
mod hold;
#[cfg(test)]
mod hold_test;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boot_time::Instant;
use calamus_engine::replica::{Engine, FailPoints, LogId};
use calamus_proto::relay::v1::refusal::Reason;
use calamus_proto::relay::v1::{History, Mark, Refusal, Report, Roots, Wish as FeedRequest};
use calamus_proto::v1::ReplicaStatus;
use calamus_replication::types::plain_log_id_from_wire;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

pub(crate) use self::child::{Child, Outlet};
pub(crate) use self::hold::hold_journal;
use crate::history::{self, refusal};
use crate::registry;
use crate::tree::{Applicant, ChildKind, SlotLimits, Standing};

/// Each hop of a survey keeps this share of the time for its own answer.
const SURVEY_MARGIN: u32 = 8;

/// What a parent tells its children. Each update sends them a beacon.
#[derive(Clone)]
pub(crate) struct Outlook {
    /// Its entries are filled in when it is sent.
    pub standing: Standing,
    pub slot_limits: SlotLimits,
    pub roots: Arc<Roots>,
    /// A state of the cluster that had every commit before that moment.
    pub fresh: Option<(Mark, Instant)>,
}

/// Returns a state of the cluster that has every commit before the call, if a quorum confirms one.
pub(crate) type Confirm = Box<dyn Fn() -> BoxFuture<'static, Option<Mark>> + Send + Sync>;

pub(crate) struct Feeder {
    pub engine: Engine,
    /// In a named database, the engine of the default one, whose revocations count too.
    pub default_engine: OnceLock<Engine>,
    pub outlook: watch::Sender<Outlook>,
    pub sent_bytes: AtomicU64,
    /// Notified when a stand-by becomes a child.
    pub new_standby: Notify,
    applied: watch::Receiver<Option<LogId>>,
    confirm: Confirm,
    children: Mutex<BTreeMap<u64, Arc<Child>>>,
    /// Numbers children and surveys.
    numbers: AtomicU64,
    fail_points: FailPoints,
}

/// The slot that a child holds. Dropping it frees the slot.
pub(crate) struct ChildSlot {
    feeder: Arc<Feeder>,
    number: u64,
    child: Arc<Child>,
    /// Whether the child has a replica's certificate, and this is a named database.
    pub must_be_chosen: bool,
}

impl Drop for ChildSlot {
    fn drop(&mut self) {
        self.feeder.children.lock().remove(&self.number);
    }
}

impl Feeder {
    pub fn new(
        engine: Engine,
        applied: watch::Receiver<Option<LogId>>,
        confirm: Confirm,
    ) -> Arc<Feeder> {
        let outlook = Outlook {
            standing: Standing::default(),
            slot_limits: SlotLimits::Replica { branches: 0 },
            roots: Arc::default(),
            fresh: None,
        };
        Arc::new(Feeder {
            engine,
            default_engine: OnceLock::new(),
            outlook: watch::Sender::new(outlook),
            sent_bytes: AtomicU64::new(0),
            new_standby: Notify::new(),
            applied,
            confirm,
            children: Mutex::default(),
            numbers: AtomicU64::new(0),
            fail_points: FailPoints::from_environment(),
        })
    }

    /// Fails if the replica of this name is revoked, if it must be chosen and is not, or if that
    /// cannot be known.
    pub fn check_allowed(&self, name: &str, must_be_chosen: bool) -> Result<(), String> {
        if let Some(engine) = self.default_engine.get() {
            registry::check_allowed(engine, name)?;
        }
        registry::check_allowed(&self.engine, name)?;
        if must_be_chosen {
            registry::check_chosen(&self.engine, name)?;
        }
        Ok(())
    }

    pub fn standing(&self) -> Standing {
        let entries = history::entries(*self.applied.borrow());
        Standing {
            entries,
            ..self.outlook.borrow().standing.clone()
        }
    }

    pub fn children(&self) -> Vec<Arc<Child>> {
        self.children.lock().values().cloned().collect()
    }

    /// The sums of the children's last reports.
    pub fn below(&self) -> Report {
        let mut sum = Report::default();
        for child in self.children.lock().values() {
            let report = child.last_report();
            sum.replicas = sum.replicas.saturating_add(report.replicas);
            sum.lagging = sum.lagging.saturating_add(report.lagging);
            sum.oldest_micros = sum.oldest_micros.max(report.oldest_micros);
        }
        sum
    }

    /// The status of all replicas below this node, each after its parent.
    pub async fn survey(&self, within: Duration) -> Vec<ReplicaStatus> {
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        let within = within - within / SURVEY_MARGIN;
        let standing = self.standing();
        let mut children = self.children();
        children.sort_by(|one, other| one.request.name.cmp(&other.request.name));
        let asked = children
            .iter()
            .map(|child| child.survey(number, within, &standing));
        join_all(asked).await.concat()
    }

    /// The addresses of the children that feed others.
    pub fn branches(&self) -> Vec<String> {
        let children = self.children.lock();
        let branches = children
            .values()
            .filter(|child| child.kind == ChildKind::Branch);
        branches
            .map(|child| child.request.address.clone())
            .collect()
    }

    /// Where a replica that this node has refused should ask next.
    pub fn referrals(&self, is_standby: bool) -> Vec<String> {
        let outlook = self.outlook.borrow().clone();
        if !outlook.standing.is_rooted {
            return Vec::new();
        }
        let branches = self.branches();
        if !is_standby && !branches.is_empty() {
            return branches;
        }
        let can_feed = matches!(outlook.slot_limits, SlotLimits::Replica { branches: 1.. });
        if can_feed && !is_standby {
            return Vec::new();
        }
        outlook
            .roots
            .members
            .iter()
            .map(|member| member.address.clone())
            .collect()
    }

    fn has_namesake(&self, request: &FeedRequest) -> bool {
        let roots = &self.outlook.borrow().roots;
        roots
            .members
            .iter()
            .any(|member| member.name == request.name && member.address != request.address)
    }

    fn check_history(&self, child: &History) -> Result<(), Refusal> {
        let Err(refused) = history::compare(&self.engine, child) else {
            return Ok(());
        };
        if refused.reason() != Reason::Purged && self.fail_points.is_set("relay.no_chain_check") {
            return Ok(());
        }
        // The replicas of a promotion that has lost are cut off for good. They must not keep
        // drawing others away from the winner.
        let is_replica = matches!(
            self.outlook.borrow().slot_limits,
            SlotLimits::Replica { .. }
        );
        if refused.reason() == Reason::Superseded && is_replica && !self.standing().is_rooted {
            return Err(refusal(Reason::NotNow, "it reaches no leader"));
        }
        Err(refused)
    }

    /// Gives a replica a slot, or says why not.
    pub fn admit(
        self: &Arc<Self>,
        request: FeedRequest,
        outlet: Outlet,
    ) -> Result<ChildSlot, Refusal> {
        let slot_limits = self.outlook.borrow().slot_limits;
        if request.is_standby && !matches!(slot_limits, SlotLimits::Member { .. }) {
            return Err(refusal(Reason::NotNow, "only a member feeds a stand-by"));
        }
        if matches!(slot_limits, SlotLimits::Replica { branches: 0 }) {
            return Err(refusal(Reason::NotNow, "it feeds no replicas now"));
        }
        if request.era > history::era(*self.applied.borrow()) {
            return Err(refusal(
                Reason::NotNow,
                "it has not heard of the last promotion",
            ));
        }
        if request.is_standby && self.has_namesake(&request) {
            let why = "a member has the same name; start this stand-by in a new directory, with a name of its own";
            return Err(refusal(Reason::Foreign, why));
        }
        let theirs = request.history.clone().unwrap_or_default();
        self.check_history(&theirs)?;

        let child = Arc::new(Child::new(request, outlet));
        let applicant = Applicant {
            address: child.request.address.as_str().into(),
            place: child.kind,
            entries: history::entries(theirs.last.map(plain_log_id_from_wire)),
            insists: child.request.insists,
            needs_root: child.request.needs_root,
        };
        let standing = self.standing();
        let mut children = self.children.lock();
        let taken = children
            .values()
            .filter(|other| other.kind == child.kind)
            .count();
        slot_limits
            .admit(&standing, &applicant, taken)
            .map_err(|why| refusal(Reason::NotNow, why))?;
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        children.insert(number, child.clone());
        if child.request.is_standby {
            self.new_standby.notify_one();
        }
        Ok(ChildSlot {
            feeder: self.clone(),
            number,
            child,
            must_be_chosen: false,
        })
    }
}
