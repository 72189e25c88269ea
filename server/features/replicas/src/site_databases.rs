//! What the commands ask and say about the named databases of a site.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_client::site::PromotionPlan;
use calamus_commands::credentials::user_peers;
use calamus_commands::replicas::{describe_site, list};
use calamus_commands::words::moment;
use calamus_host::failure::Failure;
use calamus_proto::v1::databases_client::DatabasesClient;
use calamus_proto::v1::list_replicas_request::Scope;
use calamus_proto::v1::{
    DatabaseCopy, DatabaseInfo, DatabaseState, ListDatabasesRequest, ListReplicasResponse, Member,
    ReplicaStatus, SiteDatabase,
};
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::replica_command::failed;

pub const CONNECT_LIMIT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(100);
/// A greater gap between txn ids is no count: the load of a database skips them.
const MOST_COUNTED: u64 = 1_000_000_000;

/// What one node has, once it has read its folders or `patience` is over.
pub async fn read_site(address: &str, patience: Duration) -> Result<Vec<SiteDatabase>, Status> {
    let began = Instant::now();
    loop {
        let databases = describe_site(address).await?;
        let is_pending = databases.iter().any(|database| database.is_pending);
        if !is_pending || began.elapsed() >= patience {
            return Ok(databases);
        }
        sleep(POLL).await;
    }
}

/// Refuses a switch that would leave a database behind.
pub async fn check_all_can_move(site: &[String], members: &[Member]) -> Result<(), Failure> {
    const REFUSED: &str = "the switch was refused, and nothing was changed";
    let is_outside = |copy: &DatabaseCopy| {
        members
            .iter()
            .any(|member| member.name == copy.node && !site.contains(&member.address))
    };
    let mut moving = list_databases(members).await?;
    moving.retain(|database| {
        let is_given_up = matches!(
            database.state(),
            DatabaseState::Deleting | DatabaseState::Failed
        );
        !is_given_up && database.copies.iter().any(is_outside)
    });
    let Some(first) = moving.first() else {
        return Ok(());
    };
    if let Some(dropped) = moving.iter().find(|database| is_dropped(database.state())) {
        let DatabaseInfo { name, id, .. } = dropped;
        let why = format!("the dropped database {name:?} cannot move, so it would stay behind");
        let next =
            format!("undo the drop, or give it up with `calamus database drop {id} --keep 0`");
        return Err(Failure::new(REFUSED, why, next));
    }

    let mut addresses = site.to_vec();
    addresses.extend(members.iter().map(|member| member.address.clone()));
    let answers = join_all(addresses.iter().map(|address| describe_site(address))).await;
    for (address, answer) in addresses.iter().zip(answers) {
        if answer.is_err_and(|status| status.code() == Code::Unimplemented) {
            let why = format!(
                "{address} runs an older release, so {:?} would stay behind",
                first.name
            );
            return Err(Failure::new(
                REFUSED,
                why,
                "upgrade all nodes of both sites",
            ));
        }
    }
    Ok(())
}

fn is_dropped(state: DatabaseState) -> bool {
    matches!(state, DatabaseState::Dropping | DatabaseState::Dropped)
}

/// The catalog, from the first member that answers.
async fn list_databases(members: &[Member]) -> Result<Vec<DatabaseInfo>, Failure> {
    let mut listed = Ok(Vec::new());
    for member in members {
        let send = |channel, request| async {
            let mut client = DatabasesClient::new(channel)
                .max_decoding_message_size(calamus_proto::MAX_MESSAGE_BYTES);
            client.list(request).await
        };
        let request = ListDatabasesRequest::default();
        match user_peers()
            .call_on(&member.address, CONNECT_LIMIT, request, send)
            .await
        {
            Ok(answer) => return Ok(answer.databases),
            // No database can be created while a member runs an older release.
            Err(status) if status.code() == Code::Unimplemented => return Ok(Vec::new()),
            Err(status) => listed = Err(failed("cannot list the databases", &status)),
        }
    }
    listed
}

/// The answer of one node.
struct Holdings {
    name: String,
    is_in_site: bool,
    by_id: BTreeMap<String, SiteDatabase>,
}

async fn look_at(address: &str) -> Result<ListReplicasResponse, Status> {
    list(&user_peers(), address, Scope::Node, CONNECT_LIMIT).await
}

async fn holdings_of(
    address: &String,
    site: &[String],
    patience: Duration,
) -> Result<Holdings, Status> {
    let databases = read_site(address, patience).await?.into_iter();
    Ok(Holdings {
        name: look_at(address).await?.node.unwrap_or_default().name,
        is_in_site: site.contains(address),
        by_id: databases
            .map(|database| (database.id.clone(), database))
            .collect(),
    })
}

/// What a promotion would lose of the named databases; empty if there are none. No failure stops
/// a promotion, so failures are a part of the text.
pub async fn describe_losses(site: &[String], plan: &PromotionPlan, patience: Duration) -> String {
    let old_members = plan
        .old_members
        .iter()
        .filter_map(|(_, view)| view.as_ref());
    let mut addresses = site.to_vec();
    addresses.extend(
        old_members
            .chain(&plan.left_out)
            .map(|view| view.asked_at.clone()),
    );
    let answers = join_all(
        addresses
            .iter()
            .map(|address| holdings_of(address, site, patience)),
    )
    .await;

    let mut text = String::new();
    let mut nodes = Vec::new();
    for (address, answer) in addresses.iter().zip(answers) {
        match answer {
            Ok(holdings) => nodes.push(holdings),
            Err(status) if site.contains(address) => {
                text += &format!(
                    "{address} cannot list the named databases ({}). If it runs a release before \
                     0.2.0, it has none of them.\n",
                    status.message()
                );
            }
            Err(_) => {}
        }
    }
    let furthest = &plan.furthest.status;
    let Some(catalog) = nodes.iter().find(|node| node.name == furthest.name) else {
        return text;
    };

    let answers = |holder: &String| nodes.iter().any(|node| node.name == *holder);
    let mut lines = Vec::new();
    for database in catalog.by_id.values() {
        let is_safe =
            plan.is_promoted && !database.is_orphaned && database.holders.iter().all(answers);
        if database.state() != DatabaseState::Unspecified && !is_safe {
            let best = best_copy(database, &nodes);
            lines.push((best.is_some(), loss_of(database, best, &nodes)));
        }
    }
    if lines.is_empty() {
        return text;
    }
    // Whole losses come first.
    lines.sort();
    text += "The named databases have no common moment. Each may lose its own last transactions:\n";
    text.extend(lines.into_iter().map(|(_, line)| line));
    if !plan.is_promoted {
        let txn = furthest.applied_txn;
        text += &format!("A database that was created after txn {txn} of `default` is lost too.\n");
    }
    text
}

fn copy_on<'n>(node: &'n Holdings, database: &SiteDatabase) -> Option<&'n ReplicaStatus> {
    node.by_id.get(&database.id)?.copy.as_ref()
}

/// The node of the site that has the most, and its copy.
fn best_copy<'n>(
    database: &SiteDatabase,
    nodes: &'n [Holdings],
) -> Option<(&'n str, &'n ReplicaStatus)> {
    let site = nodes.iter().rev().filter(|node| node.is_in_site);
    let copies = site.filter_map(|node| Some((node.name.as_str(), copy_on(node, database)?)));
    copies.max_by_key(|(_, copy)| copy.applied_txn)
}

fn loss_of(
    database: &SiteDatabase,
    best: Option<(&str, &ReplicaStatus)>,
    nodes: &[Holdings],
) -> String {
    let mut name = database.name.clone();
    if is_dropped(database.state()) {
        name += " (dropped)";
    }
    let Some((node, copy)) = best else {
        return format!(
            "  {name}: no node of --to has a copy. A promotion loses all of it, unless a node with a \
             copy returns or you have a backup.\n"
        );
    };
    let copies = nodes.iter().filter_map(|node| copy_on(node, database));
    let newest_txn = copies.map(|copy| copy.newest_txn).max().unwrap_or(0);
    let later = match newest_txn.saturating_sub(copy.applied_txn) {
        0 => "no later one is known".to_owned(),
        MOST_COUNTED.. => format!("the later ones are lost, up to txn {newest_txn} at least"),
        count => format!("the later ones are lost: at least {count}"),
    };
    format!(
        "  {name}: {node} has everything up to txn {}, committed {}; {later}.\n",
        copy.applied_txn,
        moment(copy.applied_at_micros)
    )
}

/// The databases that are orphaned, or have a holder that is no member. It asks the leader, because
/// another node's catalog may lag.
async fn left_behind(site: &[String]) -> Result<Vec<SiteDatabase>, Status> {
    for address in site {
        let Ok(view) = look_at(address).await else {
            continue;
        };
        if view
            .node
            .is_none_or(|node| node.address != view.leader_address)
        {
            continue;
        }
        let is_member = |holder: &String| view.members.iter().any(|member| member.name == *holder);
        let mut databases = describe_site(address).await?;
        databases
            .retain(|database| database.is_orphaned || !database.holders.iter().all(is_member));
        return Ok(databases);
    }
    Err(Status::unavailable("no leader answers"))
}

/// Names the databases that do not serve after a switch or a promotion; empty if all do.
pub async fn describe_missing(site: &[String]) -> String {
    let mut databases = match left_behind(site).await {
        Ok(databases) => databases,
        Err(status) if status.code() == Code::Unimplemented => Vec::new(),
        Err(status) => {
            return format!(
                "The named databases, if any, are not checked: {}. `calamus cluster status` shows \
                 whether all serve.\n",
                status.message()
            );
        }
    };
    databases.retain(|database| database.state() == DatabaseState::Ready);
    if databases.is_empty() {
        return String::new();
    }
    let names: Vec<String> = databases
        .into_iter()
        .map(|database| database.name)
        .collect();
    format!(
        "These databases have no copy on this site, and do not serve: {}.\n\
         Switch back to a site that has them, or drop them and restore their backups.\n",
        names.join(", ")
    )
}
