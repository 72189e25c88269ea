//! Faults below the folder of one database, on nodes that are otherwise healthy.
//!
//! Another database on the same nodes and `default` must keep committing, and no node may restart.

use std::time::Duration;

use calamus_client::{Client, Op, Txn};
use calamus_disk::sim::Call;
use calamus_disk::{Fault, SimDisk, Trouble};
use calamus_host::catalog::EntryRules;
use tokio::time::sleep;

use super::tenant::Tenant;
use super::{PATIENCE, entry_of, fail, insist, is_closed};
use crate::cluster::named::holders_of;
use crate::cluster::{cluster, wait_until};
use crate::kernel::{self, ProcessId};
use crate::plan::{one_of, time_between};
use crate::trace;

/// How soon a write to a sound database must commit. The fault lasts until it has.
const COMMIT_LIMIT: Duration = Duration::from_secs(4);
const WRITE_PAUSE: Duration = Duration::from_millis(400);

struct Neighbours<'a> {
    faulty: &'a Tenant,
    sound: &'a Tenant,
    default: &'a Client,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FolderFault {
    Full,
    Hung,
    Damaged,
}

pub async fn run(fault: FolderFault, faulty: &Tenant, sound: &Tenant, default: &Client) {
    let neighbours = Neighbours {
        faulty,
        sound,
        default,
    };
    neighbours.write_to_others(PATIENCE).await;
    cluster().register.lock().faulty = Some(faulty.id.clone());
    let before = processes();
    match fault {
        FolderFault::Full => neighbours.fill().await,
        FolderFault::Hung => neighbours.hang().await,
        FolderFault::Damaged => neighbours.damage().await,
    }
    trace::note(format_args!("END of the fault of {faulty}"));
    faulty.commit_within(PATIENCE).await;
    if processes() != before {
        fail(format!("the fault of {faulty} has ended a node"));
    }
}

fn processes() -> Vec<Option<ProcessId>> {
    let members = cluster().members().into_iter();
    members.map(|member| member.state().process).collect()
}

impl Neighbours<'_> {
    fn announce(&self, fault: &str, nodes: &str) {
        trace::note(format_args!(
            "FAULT the folder of {} is {fault} on {nodes}",
            self.faulty
        ));
        trace::count(&format!("runs with a {fault} database"), 1);
    }

    fn disks(&self) -> Vec<SimDisk> {
        let holders = holders_of(&entry_of(&self.faulty.id)).into_iter();
        holders.map(|member| member.state().disk.clone()).collect()
    }

    async fn fill(&self) {
        self.announce("full", "all its nodes");
        for disk in self.disks() {
            disk.plan(
                Trouble::new(Fault::NoSpace)
                    .of(&self.faulty.id)
                    .times(u64::MAX),
            );
        }
        self.only_others_commit().await;
        for disk in self.disks() {
            disk.forget_troubles();
        }
    }

    async fn hang(&self) {
        self.announce("hung", "all its nodes");
        let mut stalls = Vec::new();
        for disk in self.disks() {
            for call in [Call::Write, Call::Change, Call::Sync, Call::SyncDirectory] {
                stalls.push(disk.stall(call, &self.faulty.id));
            }
        }
        self.only_others_commit().await;
        drop(stalls);
    }

    /// One copy finds damage when it opens, and must be replaced from the other two.
    async fn damage(&self) {
        let id = &self.faulty.id;
        wait_until("the database has closed", PATIENCE, || is_closed(id)).await;
        let member = one_of(&holders_of(&entry_of(id)));
        self.announce("damaged", &member.name);
        member.state().disk_faults.damages_copy = Some(id.clone());

        let raft_id = || {
            entry_of(id)
                .holder(&member.name)
                .map(|holder| holder.raft_id)
        };
        let damaged = raft_id();
        let refill = async {
            self.faulty.commit_within(PATIENCE).await;
            wait_until("the copy is replaced", PATIENCE, || raft_id() != damaged).await;
        };
        tokio::join!(refill, self.others_keep_committing());
    }

    async fn only_others_commit(&self) {
        let (write, ()) = tokio::join!(self.faulty.call(true), self.others_keep_committing());
        if write.is_ok() {
            fail(format!(
                "{} has acknowledged a write that no disk has taken",
                self.faulty
            ));
        }
    }

    /// Sometimes this lasts until the faulty database tries to close.
    async fn others_keep_committing(&self) {
        let end = kernel::now() + time_between(800.0, 5000.0);
        while kernel::now() < end {
            sleep(WRITE_PAUSE).await;
            self.write_to_others(COMMIT_LIMIT).await;
            trace::count("commits beside a faulty database", 2);
        }
    }

    async fn write_to_others(&self, limit: Duration) {
        self.sound.commit_within(limit).await;
        let put = || Txn::new().then(Op::put("progress", "key", "value"));
        let write = async || self.default.txn(put()).await;
        insist("write to default", limit, write).await;
    }
}
