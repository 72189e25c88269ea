//! The work that a closed database does without a call. No scrub opens it by the way.

use std::time::Duration;

use calamus_client::{Op, Txn};
use calamus_host::catalog::Claim;
use calamus_kernel::simulated;
use calamus_proto::DATABASE_PATH_PREFIX;
use calamus_proto::etcd::etcdserverpb::RangeRequest;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use tokio::time::{sleep, timeout};

use super::{channel_to, kill, restart, start_with, until};
use crate::cluster::{Member, chores, cluster};
use crate::databases::callers::Caller;
use crate::databases::renewal::health_at;
use crate::databases::unattended::{TREE, cut_power, wait_until_closed};
use crate::databases::{Operator, Tenant};
use crate::kernel;
use crate::plan::{Limits, Plan};

const SHORT_TTL: Duration = Duration::from_secs(1);
/// A restart, an opening and an election take less.
const SOON: Duration = Duration::from_secs(8);

fn plan() -> Plan {
    Plan {
        has_databases: true,
        limits: Limits::without_scrub(),
        ..Plan::calm()
    }
}

/// Returns a closed database on the first `copies` nodes.
async fn start(plan: Plan, planted: &str, copies: usize) -> (Tenant, Vec<&'static Member>) {
    start_with(plan, planted).await;
    let mut holders = cluster().members();
    holders.truncate(copies);
    let shop = create("shop", &holders).await;
    wait_until_closed(&shop.id).await;
    (shop, holders)
}

async fn create(name: &str, holders: &[&Member]) -> Tenant {
    let names: Vec<&str> = holders.iter().map(|holder| holder.name.as_str()).collect();
    Box::pin(Operator::connect().await.create(name, &names)).await
}

fn expiring(ttl: Duration) -> Txn {
    Txn::new().then(Op::put_expiring(TREE, "key", "", ttl))
}

async fn put_expiring(database: &Tenant, ttl: Duration) {
    let done = database.client.txn(expiring(ttl)).await.unwrap();
    chores::watch(&database.id, TREE, done.txn_id);
}

/// When the key of the database has expired; `None` if it is still there after `limit`.
async fn expiry_within(limit: Duration, database: &Tenant) -> Option<Duration> {
    let expired = async {
        loop {
            if let Some(done_at) = chores::done_at(&database.id) {
                return done_at;
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(limit, expired).await.ok()
}

async fn expires_after_crash_at_first_write(planted: &str) -> bool {
    let (shop, holders) = start(plan(), planted, 3).await;
    put_expiring(&shop, SHORT_TTL).await;
    cut_power(&holders);
    expiry_within(SOON, &shop).await.is_some()
}

#[simulated]
async fn a_key_expires_although_all_holders_crash_just_after_they_have_opened() {
    assert!(expires_after_crash_at_first_write("").await);
}

#[simulated]
#[ignore = "long"]
async fn that_key_stays_if_an_opening_is_not_noted() {
    assert!(!expires_after_crash_at_first_write("copies.opening_not_noted").await);
}

#[simulated]
async fn a_key_expires_that_commits_while_its_copy_closes() {
    let (shop, holders) = start(plan(), "", 1).await;
    let holder = holders[0];
    let earlier = shop.client.txn(Txn::new().put("t", "k", "")).await.unwrap();
    chores::watch(&shop.id, TREE, earlier.txn_id + 1);

    // The copy looks for work while the write waits for its sync.
    holder.state().disk_faults.hangs = true;
    let stopping = async {
        sleep(Duration::from_millis(50)).await;
        holder.state().is_asked_to_stop = true;
        sleep(Duration::from_millis(400)).await;
        holder.state().disk_faults.hangs = false;
    };
    // The answer may be lost in the stop.
    let _ = tokio::join!(Box::pin(shop.client.txn(expiring(SHORT_TTL))), stopping);
    assert!(expiry_within(SOON, &shop).await.is_some());
}

#[simulated]
#[ignore = "long"]
async fn a_key_expires_although_each_holder_has_first_returned_alone() {
    let (shop, holders) = start(plan(), "", 2).await;
    put_expiring(&shop, SHORT_TTL).await;
    for holder in &holders {
        kill(holder);
    }
    // Without a quorum, neither learns that its last entry is committed.
    for holder in &holders {
        restart(holder).await;
        for is_open in [true, false] {
            until("its copy opens and closes", async || {
                let copy = holder.state().copies.first()?.clone();
                (copy.is_open == is_open).then_some(())
            })
            .await;
        }
        kill(holder);
    }

    for holder in &holders {
        restart(holder).await;
    }
    let limit = Duration::from_secs(60) + SOON;
    assert!(expiry_within(limit, &shop).await.is_some());
}

#[simulated]
#[ignore = "long"]
async fn each_closed_database_opens_for_its_own_key_also_after_a_restart() {
    start_with(plan(), "").await;
    let holders = cluster().members();
    let mut deadlines = Vec::new();
    // The database that falls asleep last has the latest work.
    for (name, seconds) in [("red", 20), ("green", 34), ("blue", 48)] {
        let database = create(name, &holders).await;
        let ttl = Duration::from_secs(seconds);
        let deadline = kernel::now() + ttl;
        put_expiring(&database, ttl).await;
        wait_until_closed(&database.id).await;
        deadlines.push((database, deadline));
    }

    for (place, (database, deadline)) in deadlines.iter().enumerate() {
        let limit = (*deadline + SOON).saturating_sub(kernel::now());
        let done_at = expiry_within(limit, database).await;
        assert!(done_at >= Some(*deadline), "{database}: {done_at:?}");
        if place == 0 {
            for holder in &holders {
                holder.state().is_asked_to_stop = true;
            }
        }
    }
}

#[simulated]
#[ignore = "long"]
async fn a_key_expires_although_a_clock_that_was_ahead_has_dated_the_closing() {
    let (shop, holders) = start(plan(), "", 1).await;
    let set_error = |millis| {
        kernel::call(|kernel| kernel.set_clock_error(holders[0].machine, millis));
    };
    let ttl = Duration::from_secs(16);
    set_error(3_600_000);
    put_expiring(&shop, ttl).await;
    wait_until_closed(&shop.id).await;
    set_error(0);
    assert!(expiry_within(ttl + SOON, &shop).await.is_some());
}

#[simulated]
#[ignore = "long"]
async fn the_history_of_etcd_ends_without_a_call_after_a_crash() {
    let plan = Plan {
        flags: "--etcd-retention=4s",
        ..plan()
    };
    let (shop, holders) = start(plan, "", 3).await;
    let caller = Caller::new(holders[0], &Claim::Name(shop.name.clone()));
    for _ in 0..3 {
        caller.put("key".to_owned()).await.unwrap();
    }
    cut_power(&holders);
    sleep(Duration::from_secs(2)).await;
    wait_until_closed(&shop.id).await;

    // The history ages only under a leader, so this opening cannot have compacted it.
    let origin = format!("http://{}{DATABASE_PATH_PREFIX}shop", holders[0].address());
    let mut kv = KvClient::with_origin(channel_to(holders[0]), origin.parse().unwrap());
    let request = RangeRequest {
        key: "key".into(),
        revision: 2,
        ..RangeRequest::default()
    };
    let refusal = kv.range(request).await.unwrap_err();
    assert!(refusal.message().contains("compacted"), "{refusal}");
}

#[simulated]
#[ignore = "long"]
async fn a_database_that_closes_before_its_backup_is_due_opens_for_it_after_a_crash() {
    let schedule = concat!(env!("CARGO_MANIFEST_DIR"), "/schedules/rare-backups.toml");
    let plan = Plan {
        schedule: Some(schedule),
        ..plan()
    };
    let (shop, holders) = start(plan, "", 3).await;
    let write = async || {
        let done = shop.client.txn(Txn::new().put("t", "k", "")).await;
        done.unwrap().txn_id
    };
    let until_saved = async |txn_id: u64| {
        until("the write is in a backup", async || {
            sleep(Duration::from_millis(500)).await;
            let found = health_at(holders[0]).await?;
            let database = found.databases.iter().find(|one| one.id == shop.id)?;
            let newest = database.restorable.first()?.ranges.last()?;
            (newest.last_txn >= txn_id).then_some(())
        })
        .await;
    };
    until_saved(write().await).await;

    let txn_id = write().await;
    wait_until_closed(&shop.id).await;
    cut_power(&holders);
    until_saved(txn_id).await;
}
