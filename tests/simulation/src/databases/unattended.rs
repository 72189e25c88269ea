//! A closed database gets work, and then no further call. It must do that work by itself, whatever
//! happens to its holders meanwhile.

use std::ops::RangeInclusive;
use std::time::Duration;

use calamus_client::{Client, Op, Txn};
use calamus_host::catalog::Claim;
use calamus_proto::v1::GrantLeaseRequest;
use calamus_proto::v1::leases_client::LeasesClient;
use tokio::time::sleep;

use super::callers::Caller;
use super::tenant::Tenant;
use super::{PATIENCE, UNAPPLIED_PAUSE, entry_of, insist, is_closed};
use crate::cluster::named::holders_of;
use crate::cluster::{Member, chores, wait_until};
use crate::kernel;
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

pub const TREE: &str = "unattended";
const ETCD_LEASES: &str = "$etcd.leases";
/// A restart loses some of the time that the cluster has counted. A scrub comes later than this.
const LATENESS: Duration = Duration::from_secs(25);
const HOUR_MILLIS: i64 = 3_600_000;

#[derive(Clone, Copy, Debug)]
enum Work {
    Key,
    Lease,
    EtcdLease,
}

/// What happens to the holders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Nothing,
    /// All lose their power as soon as the work is acknowledged.
    CrashAtOnce,
    StopAtOnce,
    /// One of them loses its power at that moment, and stays down.
    HolderLost,
    CrashWhenClosed,
    /// Their clocks are ahead until the copies have closed.
    ClocksSetBack,
}

impl Event {
    /// Their number has no factor in common with that of the themes.
    const IN_TURN: [Event; 8] = [
        Event::Nothing,
        Event::CrashAtOnce,
        Event::CrashWhenClosed,
        Event::HolderLost,
        Event::CrashAtOnce,
        Event::StopAtOnce,
        Event::ClocksSetBack,
        Event::CrashAtOnce,
    ];

    /// Only a key lets a database close, and only until 10 s before its end.
    fn draw_work(self) -> (Work, Duration) {
        let seconds = |range: RangeInclusive<u64>| Duration::from_secs(rand::random_range(range));
        match self {
            Event::Nothing | Event::CrashWhenClosed | Event::ClocksSetBack => {
                (Work::Key, seconds(15..=16))
            }
            Event::CrashAtOnce | Event::StopAtOnce | Event::HolderLost => {
                let work = one_of(&[Work::Key, Work::Lease, Work::EtcdLease]);
                (work, seconds(2..=4))
            }
        }
    }
}

/// The cluster must be healthy, and the database closed.
pub async fn run(tenant: &Tenant, seed: u64) {
    let event = Event::IN_TURN[seed as usize % Event::IN_TURN.len()];
    let (work, ttl) = event.draw_work();
    let what = format!("the {work:?} of {tenant}, for {ttl:?} and with {event:?}");
    trace::note(format_args!("PHASE {what}"));
    trace::count(&format!("unattended databases with {event:?}"), 1);
    let holders = holders_of(&entry_of(&tenant.id));
    if event == Event::ClocksSetBack {
        set_clocks(&holders, HOUR_MILLIS);
    }

    let promised_until = kernel::now() + ttl;
    let give = async || work.give(tenant, ttl).await;
    let txn_id = insist(&format!("give {what}"), PATIENCE, give).await;
    chores::watch(&tenant.id, work.tree(), txn_id);
    let mut limit = ttl + LATENESS;
    match event {
        Event::Nothing => {}
        Event::CrashAtOnce => cut_power(&holders),
        Event::StopAtOnce => {
            for holder in &holders {
                holder.state().is_asked_to_stop = true;
            }
        }
        Event::HolderLost => {
            lose_one(&holders, &tenant.id);
            // The copies that remain may close before they elect.
            limit += UNAPPLIED_PAUSE;
        }
        Event::CrashWhenClosed => {
            wait_until_closed(&tenant.id).await;
            cut_power(&holders);
        }
        Event::ClocksSetBack => {
            wait_until_closed(&tenant.id).await;
            set_clocks(&holders, 0);
        }
    }

    let is_done = || chores::done_at(&tenant.id).is_some();
    wait_until(&format!("{what} ends by itself"), limit, is_done).await;
    let done_at = chores::done_at(&tenant.id).expect("the wait has ended");
    let early = promised_until.saturating_sub(done_at);
    require!(early.is_zero(), "{what} has ended {early:?} early");
    for holder in holders {
        holder.state().down_until = Duration::ZERO;
    }
}

impl Work {
    /// The tree that is empty once the work is done.
    fn tree(self) -> &'static str {
        match self {
            Work::Key | Work::Lease => TREE,
            Work::EtcdLease => ETCD_LEASES,
        }
    }

    /// Returns the txn id of a state that has the work.
    async fn give(self, tenant: &Tenant, ttl: Duration) -> Result<u64, Box<dyn std::error::Error>> {
        let client = &tenant.client;
        let put = match self {
            Work::Key => Op::put_expiring(TREE, "key", "", ttl),
            Work::Lease => Op::put_leased(TREE, "key", "", grant(client, ttl).await?),
            Work::EtcdLease => {
                let holder = one_of(&holders_of(&entry_of(&tenant.id)));
                let caller = Caller::new(holder, &Claim::Name(tenant.name.clone()));
                caller.grant(ttl).await?;
                Op::put(TREE, "key", "")
            }
        };
        Ok(client.txn(Txn::new().then(put)).await?.txn_id)
    }
}

async fn grant(client: &Client, ttl: Duration) -> Result<u64, calamus_client::TxnError> {
    let request = GrantLeaseRequest {
        ttl_ms: ttl.as_millis() as u64,
    };
    let grant = |channel, request| async { LeasesClient::new(channel).grant(request).await };
    Ok(client.call_idempotent(request, grant).await?.lease_id)
}

/// Waits until the copies have closed after a call that has just ended.
pub async fn wait_until_closed(id: &str) {
    // The last reports may be from before that call.
    sleep(Duration::from_secs(1)).await;
    wait_until("the database has closed", PATIENCE, || is_closed(id)).await;
}

pub fn cut_power(holders: &[&Member]) {
    trace::note("FAULT the power of all holders fails");
    for holder in holders {
        holder.cut_power(time_between(10.0, 1000.0));
    }
}

/// Prefers the one that has last reported to lead.
fn lose_one(holders: &[&'static Member], id: &str) {
    let leads = |holder: &&Member| {
        let state = holder.state();
        state.copies.iter().any(|copy| copy.id == id && copy.leads)
    };
    let leader = holders.iter().copied().find(leads);
    let lost = leader.unwrap_or_else(|| one_of(holders));
    trace::note(format_args!("FAULT the power of {} fails", lost.name));
    lost.cut_power(Duration::ZERO);
    lost.state().down_until = Duration::MAX;
}

fn set_clocks(holders: &[&Member], error_millis: i64) {
    trace::note(format_args!(
        "FAULT the clocks of all holders are {error_millis} ms ahead"
    ));
    for holder in holders {
        kernel::call(|kernel| kernel.set_clock_error(holder.machine, error_millis));
    }
}
