//! `calamus cluster upgrade`, and the version of the database in the status.

use std::collections::BTreeSet;
use std::time::Duration;

use calamus_commands::common::ClientArgs;
use calamus_commands::credentials::user_peers;
use calamus_host::failure::{Exit, Failure};
use calamus_host::status::txn_error_of;
use calamus_proto::v1::versions_client::VersionsClient;
use calamus_proto::v1::{
    DescribeVersionRequest, DescribeVersionResponse, OlderNode, StatusResponse, UpgradeRequest,
};
use calamus_replication::error::{Outcome, TxnError, reason};
use calamus_replication::version::{Capability, Version};
use serde_json::{Value, json};
use tonic::Status;

use super::{STATUS_TIMEOUT, print_result, status};

/// Longer than the node's own limits for its questions and transactions.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(60);
const NOT_UPGRADED: &str = "cannot upgrade the cluster";

pub(super) async fn upgrade(client: &ClientArgs) -> Result<Exit, Failure> {
    let asked = status::ask_any(client).await;
    let (endpoint, found) = asked.map_err(|error| status::failed(client, &error))?;
    let Some(address) = versioned_node(endpoint, &found) else {
        let names: Vec<&str> = found.members.iter().map(|node| &*node.name).collect();
        let why = format!("each member is too old or down: {}", names.join(", "));
        client.tell(
            &json!({ "outcome": "not_committed", "error": reason::UPGRADE_NEEDED, "message": why }),
        );
        let next = "restart the nodes with this release first, one at a time";
        return Err(Failure::new(NOT_UPGRADED, why, next));
    };

    let send =
        |channel, request| async move { VersionsClient::new(channel).upgrade(request).await };
    let done = user_peers()
        .call_on(address, UPGRADE_TIMEOUT, UpgradeRequest::default(), send)
        .await
        .map_err(|error| upgrade_failed(client, &error))?;
    let delays = BTreeSet::from_iter(done.delays);
    if client.json {
        let all = json!({ "previous": done.previous, "version": done.version, "delays": delays });
        return print_result(&format!("{all}\n"));
    }
    let mut text = if done.previous == done.version {
        format!("the cluster has version {} already\n", done.version)
    } else {
        format!(
            "upgraded from version {} to {}\n",
            done.previous, done.version
        )
    };
    let choosing = Capability::ChosenReplicas.version();
    let begins_to_choose = Version(done.previous) < choosing && Version(done.version) >= choosing;
    if begins_to_choose && user_peers().credentials().dialer().is_secure() {
        text += "a named database with access control now feeds a replica only after `calamus \
                 replica allow REPLICA --database NAME`\n";
    }
    for delay in delays {
        text += &format!("{delay}; it follows by itself later\n");
    }
    print_result(&text)
}

fn upgrade_failed(client: &ClientArgs, error: &Status) -> Failure {
    let TxnError {
        outcome,
        reason,
        message,
        ..
    } = txn_error_of(error);
    if outcome == Outcome::NotCommitted {
        client.tell(&json!({ "outcome": "not_committed", "error": reason, "message": message }));
        let next = "`calamus status` shows the nodes and their versions";
        return Failure::new(NOT_UPGRADED, message, next);
    }
    client.tell(&json!({ "outcome": "unknown", "error": reason, "message": message }));
    let what = "the outcome of the upgrade is unknown";
    Failure::new(what, message, "repeat the command, which is safe").with_exit(Exit::Unknown)
}

/// The address of a node that has the service `Versions`. The `endpoint` that has given the status
/// comes first, because this machine may not reach the advertised addresses.
pub(super) fn versioned_node<'a>(endpoint: &'a str, found: &'a StatusResponse) -> Option<&'a str> {
    let has_service = |release: &str| Version::of_release(release) >= Version(5);
    if has_service(&found.node.as_ref()?.version) {
        return Some(endpoint);
    }
    let member = found
        .members
        .iter()
        .find(|node| has_service(&node.version))?;
    Some(&member.address)
}

/// The version of the database, if a node can tell it.
pub(super) async fn fetch(
    endpoint: &str,
    found: &StatusResponse,
) -> Option<DescribeVersionResponse> {
    let address = versioned_node(endpoint, found)?;
    let request = DescribeVersionRequest::default();
    let send =
        |channel, request| async move { VersionsClient::new(channel).describe(request).await };
    user_peers()
        .call_on(address, STATUS_TIMEOUT, request, send)
        .await
        .ok()
}

pub(super) fn to_json(found: &DescribeVersionResponse) -> Value {
    let describe = |node: &OlderNode| json!({ "name": node.name, "standby": node.is_standby, "version": node.version });
    let older_nodes: Vec<Value> = found.older_nodes.iter().map(describe).collect();
    json!({ "version": found.version, "newest": found.newest, "older_nodes": older_nodes })
}

pub(super) fn to_line(found: &DescribeVersionResponse) -> String {
    let DescribeVersionResponse {
        version, newest, ..
    } = found;
    if version == newest {
        return format!("database version {version}\n");
    }
    let mut steps = "run `calamus cluster upgrade`".to_owned();
    if !found.older_nodes.is_empty() {
        let names: Vec<&str> = found.older_nodes.iter().map(|node| &*node.name).collect();
        steps = format!("upgrade {}, and then {steps}", names.join(", "));
    }
    format!("database version {version}; for version {newest}, {steps}\n")
}
