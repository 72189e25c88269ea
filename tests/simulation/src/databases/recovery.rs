//! `cluster recover --all-databases` in a disaster. Each recovered database must commit again.

use std::ops::ControlFlow;
use std::sync::Arc;

use calamus_client::{Client, Credentials, Options, Txn};
use calamus_disk::Disk;
use calamus_engine::EngineOptions;
use calamus_engine::backup::examine;
use calamus_host::catalog::recovery::{Occasion, Recovery, can_adopt};
use calamus_host::catalog::{State, on_disk};

use super::operator::announce;
use super::{PATIENCE, entry_of, fail, insist};
use crate::cluster::named::catalog;
use crate::cluster::{Member, cluster, directory, wait_until};
use crate::trace;

/// A copy that awaits its adoption.
pub(super) struct Recovered {
    id: String,
    cluster_id: String,
}

/// Recovers the copies of a stopped node, whose `default` comes next. It blocks.
pub(super) fn recover_copies(member: &Member) -> Vec<Recovered> {
    let disk: Arc<dyn Disk> = Arc::new(member.state().disk.clone());
    let node = examine(&disk, directory())
        .expect("a survivor is sound")
        .identity;
    let mut options = EngineOptions::default();
    cluster().plan.sizes.apply(&mut options);
    let former = Some(node.cluster_id.to_string());
    let recovery = Recovery {
        disk: &disk,
        node: &node,
        occasion: Occasion::NewCluster { former },
        options: &options,
    };

    let mut recovered = Vec::new();
    for copy in on_disk::list(&disk, directory())
        .expect("the disk works")
        .copies
    {
        let entry = copy.entry.filter(|entry| can_adopt(entry));
        let filled = examine(&disk, &copy.path)
            .ok()
            .filter(|it| it.last.is_some());
        let (Some(entry), Some(report)) = (entry, filled) else {
            continue;
        };
        announce("copy recovered", &copy.id);
        let done = recovery
            .recover(&copy.path, &entry, &report, &mut |_| {
                ControlFlow::Continue(())
            })
            .unwrap_or_else(|error| fail(format!("cannot recover {}: {error}", copy.id)));
        let replaced = report.identity.cluster_id.to_string();
        let mut register = cluster().register.lock();
        register.replaced_groups.insert(copy.id.clone(), replaced);
        let cluster_id = done.identity.cluster_id.to_string();
        recovered.push(Recovered {
            id: copy.id,
            cluster_id,
        });
    }
    recovered
}

impl Recovered {
    /// Fails the run unless the copy is adopted, and takes a write if it is not dropped.
    pub async fn require_service(&self) {
        wait_until("the recovered copy is adopted", PATIENCE, || {
            let catalog = catalog();
            let ids = catalog
                .get(&self.id)
                .and_then(|entry| entry.founding.as_ref());
            ids.is_some_and(|ids| ids.cluster_id == self.cluster_id)
        })
        .await;
        trace::count("recovered copies adopted", 1);
        insist("write to a recovered database", PATIENCE, async || {
            self.write().await
        })
        .await;
    }

    async fn write(&self) -> Result<(), String> {
        let entry = entry_of(&self.id);
        if entry.state() != State::Ready {
            return Ok(());
        }
        let credentials = Credentials::default().for_database(&entry.name);
        let client = Client::connect_as(cluster().addresses(), Options::default(), credentials)
            .await
            .map_err(|error| error.to_string())?;
        let written = client
            .txn(Txn::new().put("recovered", "key", "value"))
            .await;
        written.map(drop).map_err(|error| error.to_string())
    }
}
