//! Finds out which version each member and stand-by node supports.
//!
//! A member is asked for its status, which every release answers. A stand-by tells its version when
//! it connects, because its site may admit no connections from this one.

use std::time::Duration;

use calamus_proto::v1::{Member, OlderNode, databases_server, indexes_server};
use calamus_relay::registry;
use calamus_replication::Node;
use calamus_replication::cluster::membership::is_unstarted;
use calamus_replication::layer::LayerError;
use calamus_replication::version::{self, Version};
use futures::future::join_all;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::peer::Peers;

/// What the nodes of a database have answered.
#[derive(Default)]
pub(super) struct Survey {
    /// The nodes that lack the newest version, with the silent members that were listed before.
    pub older: Vec<OlderNode>,
    /// A sentence for each member that has not answered.
    pub silences: Vec<String>,
}

impl Survey {
    /// `limit` is the time for each question.
    #[calamus_proto::compiled_once]
    pub async fn take(node: &Node, limit: Duration) -> Result<Survey, LayerError> {
        let members = node.members();
        let questions = members.iter().map(|member| ask_member(node, member, limit));
        let answers = join_all(questions).await;

        let listed = version::older_nodes(&node.engine().read())?;
        let mut survey = Survey::default();
        for (Member { name, .. }, answer) in members.into_iter().zip(answers) {
            match answer {
                Ok(supported) => survey.older.push(entry(name, supported)),
                Err(status) => {
                    let earlier = listed
                        .iter()
                        .find(|old| !old.is_standby && old.name == name);
                    survey.older.extend(earlier.cloned());
                    survey.silences.push(format!(
                        "the member {name} does not answer ({}), so start it or remove it",
                        status.message()
                    ));
                }
            }
        }
        for standby in registry::standbys(node.engine())? {
            let supported = match standby.supported_version {
                0 => Version::of_release("0.1.2"),
                number => Version(number),
            };
            let mut standby = entry(standby.name, supported);
            standby.is_standby = true;
            survey.older.push(standby);
        }
        survey.older.retain(|node| node.version < Version::NEWEST.0);
        survey.older.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(survey)
    }
}

fn entry(name: String, supported: Version) -> OlderNode {
    let mut node = OlderNode::default();
    node.name = name;
    node.version = supported.0;
    node
}

async fn ask_member(node: &Node, member: &Member, limit: Duration) -> Result<Version, Status> {
    if member.raft_id == node.engine().identity().raft_id.0 {
        return Ok(Version::supported());
    }
    if is_unstarted(member) {
        return Err(Status::unavailable("it has not started yet"));
    }
    ask(node, &member.name, &node.way_to(member), limit).await
}

/// The newest version that the node `name` at `address` supports.
pub(super) async fn ask(
    node: &Node,
    name: &str,
    address: &str,
    limit: Duration,
) -> Result<Version, Status> {
    let peers = Peers::new(node.dialer().clone().for_default_database().into());
    let answer = peers.status(address, false, limit).await?;
    let status = answer.node.unwrap_or_default();
    if status.name != name {
        let text = format!("{} answers at its address", status.name);
        return Err(Status::unavailable(text));
    }
    // Builds from before the release 0.1.2 have its number, but not all its services.
    if status.version == "0.1.2" {
        for service in [indexes_server::SERVICE_NAME, databases_server::SERVICE_NAME] {
            if !has_service(&peers, address, service, limit).await? {
                return Ok(Version::of_release("0.1.1"));
            }
        }
    }
    Ok(Version::of_release(&status.version))
}

async fn has_service(
    peers: &Peers,
    address: &str,
    service: &str,
    limit: Duration,
) -> Result<bool, Status> {
    let service = service.to_owned();
    let question = HealthCheckRequest { service };
    let send = |channel, request| async move { HealthClient::new(channel).check(request).await };
    match peers.call_on(address, limit, question, send).await {
        Ok(_) => Ok(true),
        Err(status) if status.code() == Code::NotFound => Ok(false),
        Err(status) => Err(status),
    }
}
