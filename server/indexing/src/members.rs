//! Checks that all nodes know indexes, before the first one raises the format.
//!
//! A node proves that by knowing the name of their service in a health check, which every version
//! answers, whatever the caller's rights. The health itself does not matter.
//!
//! The format keeps indexes correct, and this check only keeps the cluster available. An old node
//! that slips past it, such as one that joins meanwhile, stops at the record of the first index.

use std::time::Duration;

use calamus_host::database::Database;
use calamus_host::peer::Peers;
use calamus_proto::v1::indexes_server::SERVICE_NAME;
use calamus_relay::registry;
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use calamus_replication::layer::LayerError;
use futures::future::{join, join_all};
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// Fails with the reason `upgrade_needed` if a member or a stand-by node is too old, or if a member
/// does not answer. The error names all of them.
pub async fn require_support(database: &Database) -> Result<(), TxnError> {
    let node = &database.node;
    let own_id = node.engine().identity().raft_id.0;
    let mut members = node.members();
    members.retain(|member| member.raft_id != own_id);
    let standbys = registry::standbys(node.engine()).map_err(LayerError::from)?;

    let of_members = members
        .iter()
        .map(|member| ask_member(node, &member.name, node.way_to(member)));
    let of_standbys = standbys
        .iter()
        .map(|standby| ask_standby(node, &standby.name, &standby.address));
    let (mut answers, more) = join(join_all(of_members), join_all(of_standbys)).await;
    answers.extend(more);

    let obstacles: Vec<String> = answers.into_iter().filter_map(Result::err).collect();
    if obstacles.is_empty() {
        return Ok(());
    }
    let text = format!(
        "the first index needs the support of all nodes: {}; nothing was changed",
        obstacles.join("; ")
    );
    Err(TxnError::invalid(reason::UPGRADE_NEEDED, text))
}

async fn ask_member(node: &Node, name: &str, address: String) -> Result<(), String> {
    match knows_indexes(node, &address).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(format!("the member {name} is too old, so upgrade it")),
        Err(status) => Err(format!(
            "the member {name} does not answer ({}), so start it or remove it",
            status.message()
        )),
    }
}

/// Silence is no obstacle, because another site may admit no connections from this one.
async fn ask_standby(node: &Node, name: &str, address: &str) -> Result<(), String> {
    match knows_indexes(node, address).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(format!("the stand-by {name} is too old, so upgrade it")),
        Err(status) => {
            tracing::warn!(
                standby = name,
                error = status.message(),
                "a stand-by cannot be asked for its version; an old one stops at the first index"
            );
            Ok(())
        }
    }
}

async fn knows_indexes(node: &Node, address: &str) -> Result<bool, Status> {
    let question = HealthCheckRequest {
        service: SERVICE_NAME.to_owned(),
    };
    let send = |channel, request| async move { HealthClient::new(channel).check(request).await };
    let peers = Peers::of(node);
    match peers.call_on(address, ANSWER_LIMIT, question, send).await {
        Ok(_) => Ok(true),
        Err(status) if status.code() == Code::NotFound => Ok(false),
        Err(status) => Err(status),
    }
}
