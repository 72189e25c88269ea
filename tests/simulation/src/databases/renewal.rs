//! An operator gives one node after the other an empty disk, and looks only at `/readyz`.
//!
//! Meanwhile, each claim of tolerated failures is compared with the disks. A database that survives
//! the loss of any N nodes has at least 2N + 1 copies with data.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::{CrashChoice, Disk};
use calamus_engine::backup::examine;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::monitor_client::MonitorClient;
use calamus_proto::v1::{ActivityRequest, HealthRequest, HealthResponse};
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use super::{Operator, PATIENCE, Tenant, insist};
use crate::cluster::named::folder_of;
use crate::cluster::{Member, cluster, directory};
use crate::plan::{one_of, time_between};
use crate::trace::{self, require};

const ANSWER_LIMIT: Duration = Duration::from_secs(2);

fn channel_to(member: &Member) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", member.address()));
    endpoint.expect("it is an address").connect_lazy()
}

/// The health as this node sees it; `None` if it does not answer.
pub async fn health_at(member: &Member) -> Option<HealthResponse> {
    let mut client = ClusterClient::new(channel_to(member));
    let answer = timeout(ANSWER_LIMIT, client.health(HealthRequest::default())).await;
    Some(answer.ok()?.ok()?.into_inner())
}

/// What `/readyz` says.
pub async fn is_ready(member: &Member) -> bool {
    let mut client = MonitorClient::new(channel_to(member));
    let answer = timeout(ANSWER_LIMIT, client.activity(ActivityRequest::default())).await;
    let Ok(Ok(answer)) = answer else {
        return false;
    };
    let own = answer.get_ref().nodes.first();
    own.is_some_and(|own| own.not_ready.is_empty())
}

/// Returns the database that has been in use all the time.
pub async fn run(operator: &Operator) -> Tenant {
    let tenant = operator.create("red", &[]).await;
    tenant.commit_within(PATIENCE).await;
    let renewing = async {
        tokio::select! {
            () = renew_nodes() => {}
            never = check_claims() => match never {},
        }
    };
    tenant.call_during(renewing).await;
    tenant
}

async fn renew_nodes() {
    let members = cluster().members();
    for member in &members {
        until_ready(member).await;
    }
    for member in &members {
        // A node that had a full disk may be about to give up its copy too.
        if members.iter().any(|other| other.state().had_full_disk) {
            return;
        }
        trace::note(format_args!("OPERATOR renews {}", member.name));
        trace::count("nodes renewed as soon as the last was ready", 1);
        member.wipe();
        until_ready(member).await;
    }
}

async fn until_ready(member: &Member) {
    let what = format!("find {} ready", member.name);
    insist(&what, 2 * PATIENCE, async || {
        is_ready(member).await.then_some(()).ok_or("it is not")
    })
    .await;
}

async fn check_claims() -> ! {
    loop {
        sleep(time_between(100.0, 1500.0)).await;
        let asked = one_of(&cluster().members());
        let before = snapshots();
        let Some(found) = health_at(asked).await else {
            continue;
        };
        let mut disks = snapshots();
        disks.extend(before);
        for database in &found.databases {
            let Some(tolerates @ 1..) = database.tolerates else {
                continue;
            };
            let with_data = disks
                .iter()
                .filter(|(_, disk)| has_data(disk, &database.id));
            let nodes: BTreeSet<_> = with_data.map(|(node, _)| node).collect();
            require!(
                nodes.len() as i32 > 2 * tolerates,
                "{} claims too much, because only {nodes:?} have data: {database:?}{}",
                asked.name,
                cluster().describe()
            );
            trace::count("claims of tolerance compared with the disks", 1);
        }
    }
}

/// The disk of each member, with its name.
fn snapshots() -> Vec<(String, Arc<dyn Disk>)> {
    let snapshot = |member: &Member| {
        let disk = member.state().disk.crash(CrashChoice::KeepAll);
        (member.name.clone(), Arc::new(disk) as Arc<dyn Disk>)
    };
    cluster().members().into_iter().map(snapshot).collect()
}

/// An empty id is that of `default`.
fn has_data(disk: &Arc<dyn Disk>, id: &str) -> bool {
    let folder = if id.is_empty() {
        directory().to_owned()
    } else {
        folder_of(id)
    };
    examine(disk, &folder).is_ok_and(|report| report.last_txn.0 > 0)
}
