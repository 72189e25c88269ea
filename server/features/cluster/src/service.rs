//! `calamus.v1.Cluster`: status and membership.
//!
//! A follower forwards a change to the leader, which sees the follower as its caller. So the follower
//! checks the user.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::Term;
use calamus_host::access::Caller;
use calamus_host::access::who::Who;
use calamus_host::catalog::Departure;
use calamus_host::config::PreferredSource;
use calamus_host::database::Database;
use calamus_host::peer::{FORWARDED_METADATA, Peers, mark_forwarded, membership};
use calamus_host::port::drain::Drain;
use calamus_host::status::of_txn_error;
use calamus_proto::v1::cluster_server::Cluster;
use calamus_proto::v1::{
    AcceptLossRequest, AcceptLossResponse, AddRequest, AddResponse, ChangeResponse, FreezeRequest,
    FreezeResponse, HealthRequest, HealthResponse, Member, NodeStatus, ObserveRequest, Privilege,
    PromoteRequest, Quorum, RemoveRequest, RemoveResponse, ReplaceRequest, Role, SeedFromRequest,
    SeedFromResponse, StatusRequest, StatusResponse, TransferRequest, TransferResponse,
};
use calamus_proto::{
    AFTER_TERM_METADATA, AFTER_TERM_WAIT, ROUTING_METADATA, STANDBYS_METADATA, era_of,
};
use calamus_replication::Node;
use calamus_replication::cluster::membership::is_unstarted;
use calamus_replication::error::{TxnError, reason};
use tonic::{Request, Response, Status};

/// The timeout for another node's status. A hung node must not block the status of the whole
/// cluster.
const STATUS_TIMEOUT: Duration = Duration::from_millis(700);

pub struct ClusterService {
    pub node: Node,
    pub database: Arc<Database>,
}

/// The caller of a membership call, whose request is its subject in the audit log.
fn described<T: std::fmt::Debug>(request: &Request<T>) -> Caller {
    let caller = Caller::of(request);
    caller.about(|| format!("{:?}", request.get_ref()));
    caller
}

/// Checks the privilege again, by a policy with every change that was acknowledged before the call.
async fn permit_change(caller: Caller) -> Result<(), Status> {
    caller
        .require_current(|_| Ok(()))
        .await
        .map_err(|error| of_txn_error(&error))
}

/// A node adds itself only under the name in its certificate.
fn check_own_name(request: &Request<AddRequest>) -> Result<(), Status> {
    let caller = described(request);
    let wanted = &request.get_ref().name;
    let Who::Node(Some(name)) = caller.who() else {
        return Ok(());
    };
    if **name == *wanted || request.metadata().contains_key(FORWARDED_METADATA) {
        return Ok(());
    }

    let text =
        format!("the certificate of the node {name:?} does not speak for the node {wanted:?}");
    let refusal = caller.refuse(TxnError::invalid(reason::PERMISSION_DENIED, text));
    Err(of_txn_error(&refusal))
}

/// The part of a status that a client needs to find a working node.
fn for_routing(status: NodeStatus) -> NodeStatus {
    NodeStatus {
        name: status.name,
        raft_id: status.raft_id,
        address: status.address,
        role: status.role,
        term: status.term,
        leader: status.leader,
        leader_address: status.leader_address,
        cluster_id: status.cluster_id,
        voter: status.voter,
        unreachable: status.unreachable,
        working: status.working,
        ..NodeStatus::default()
    }
}

#[calamus_proto::service]
impl Cluster for ClusterService {
    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        self.wait_for_election(&request).await?;
        let is_routing = request.metadata().contains_key(ROUTING_METADATA);
        if self.node.is_replica() && request.get_ref().all_nodes && !is_routing {
            return Err(of_txn_error(&self.node.refer_to_members()));
        }
        let database = &*self.database;
        let _survey = if request.get_ref().all_nodes {
            Some(database.host.turn_to_survey().await)
        } else {
            None
        };
        let mut node = self.node.status();
        node.security = Some(database.access.status());
        for report in database.reports() {
            report.add_to_node_status(database, &mut node);
        }
        let is_seeding = node.seeding.is_some() && node.role() == Role::Outside;
        let members = if !request.get_ref().all_nodes {
            Vec::new()
        } else if self.node.is_replica() {
            // A thousand replicas must not each ask every member.
            self.node.members().into_iter().map(listed).collect()
        } else if is_seeding && !request.metadata().contains_key(FORWARDED_METADATA) {
            self.members_from_join_hosts(&node).await
        } else {
            self.all(&node).await
        };
        let mut status = StatusResponse {
            node: Some(node),
            quorum: quorum_of(&members),
            members,
            backups: Vec::new(),
        };
        for report in database.reports() {
            report.add_to_cluster_status(database, &mut status).await;
        }

        // The check follows the reads, so that nothing from after a revocation leaves the node.
        let sees_all = Caller::of(&request)
            .with_user(|user| user.is_none_or(|(_, rights)| rights.has(Privilege::Status).is_ok()))
            .map_err(|error| of_txn_error(&error))?;
        if !sees_all {
            status = StatusResponse {
                node: status.node.map(for_routing),
                members: status.members.into_iter().map(for_routing).collect(),
                backups: Vec::new(),
                quorum: status.quorum,
            };
        }
        let mut response = Response::new(status);
        let standbys = database
            .relay()
            .map(|relay| relay.standby_addresses())
            .unwrap_or_default();
        if !standbys.is_empty()
            && let Ok(list) = standbys.join(",").parse()
        {
            response.metadata_mut().insert(STANDBYS_METADATA, list);
        }
        Ok(response)
    }

    async fn health(
        &self,
        request: Request<HealthRequest>,
    ) -> Result<Response<HealthResponse>, Status> {
        let found = crate::health::assess(&self.database).await;
        let found = found.map_err(|error| of_txn_error(&error))?;
        // The check follows the reads, so that nothing from after a revocation leaves the node.
        let allowed = Caller::of(&request).check_privilege();
        allowed.map_err(|error| of_txn_error(&error))?;
        Ok(Response::new(found))
    }

    async fn add(&self, request: Request<AddRequest>) -> Result<Response<AddResponse>, Status> {
        check_own_name(&request)?;
        permit_change(described(&request)).await?;
        self.check_version(request.get_ref()).await?;
        self.check_era(request.get_ref()).await?;
        membership::add(&self.node, request).await
    }

    async fn remove(
        &self,
        request: Request<RemoveRequest>,
    ) -> Result<Response<RemoveResponse>, Status> {
        permit_change(described(&request)).await?;
        let removal = request.get_ref();
        if removal.force_cluster_id.is_empty() {
            self.drain(&removal.name, None).await?;
        }
        membership::remove(&self.node, request).await
    }

    async fn promote(
        &self,
        request: Request<PromoteRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        permit_change(described(&request)).await?;
        membership::promote(&self.node, request).await
    }

    async fn observe(
        &self,
        request: Request<ObserveRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        permit_change(described(&request)).await?;
        membership::observe(&self.node, request).await
    }

    async fn replace(
        &self,
        request: Request<ReplaceRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        permit_change(described(&request)).await?;
        let change = request.get_ref();
        if let Some(newcomer) = &change.new {
            self.check_version(newcomer).await?;
            self.check_era(newcomer).await?;
        }
        if change.old_may_be_alive && change.new.is_some() {
            self.drain(&change.old, change.new.as_ref()).await?;
        }
        membership::replace(&self.node, request).await
    }

    async fn transfer(
        &self,
        request: Request<TransferRequest>,
    ) -> Result<Response<TransferResponse>, Status> {
        permit_change(described(&request)).await?;
        membership::transfer(&self.node, request).await
    }

    async fn freeze(
        &self,
        request: Request<FreezeRequest>,
    ) -> Result<Response<FreezeResponse>, Status> {
        described(&request);
        let response = self.node.freeze(request.into_inner().frozen).await;
        Ok(Response::new(response))
    }

    async fn seed_from(
        &self,
        request: Request<SeedFromRequest>,
    ) -> Result<Response<SeedFromResponse>, Status> {
        described(&request);
        let source: PreferredSource = request
            .into_inner()
            .from
            .parse()
            .map_err(Status::invalid_argument)?;
        if let PreferredSource::Place(location) = &source {
            return Err(Status::invalid_argument(format!(
                "{location} is a location: use backup:TARGET with a target from this node's \
                 configuration, or pass it to `calamus serve --seed-from`"
            )));
        }
        let node = self.node.clone();
        let preference = self.database.seeding.clone();
        // This writes a file, so it must not run on a worker thread.
        let taken = tokio::task::spawn_blocking(move || preference.take(&node, &source)).await;
        taken
            .map_err(|panic| Status::internal(panic.to_string()))?
            .map_err(Status::failed_precondition)?;
        Ok(Response::new(SeedFromResponse {}))
    }

    /// No quorum can confirm the caller's right, so the policy that this node has applied decides.
    async fn accept_loss(
        &self,
        request: Request<AcceptLossRequest>,
    ) -> Result<Response<AcceptLossResponse>, Status> {
        described(&request);
        self.node
            .accept_loss(&request.get_ref().nodes)
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(AcceptLossResponse::default()))
    }
}

impl ClusterService {
    async fn check_version(&self, newcomer: &AddRequest) -> Result<(), Status> {
        let checked = calamus_host::version::check_newcomer(&self.node, newcomer).await;
        checked.map_err(|error| of_txn_error(&error))
    }

    /// Refuses a member from before a forced promotion. As a follower, it would give up the writes
    /// that only it has, without saving them. An older release asks for this when it has moved.
    async fn check_era(&self, newcomer: &AddRequest) -> Result<(), Status> {
        let era = era_of(self.node.status().term);
        let members = self.node.members();
        let is_member = members.iter().any(|one| one.raft_id == newcomer.raft_id);
        if era == 0 || is_member || !self.database.holds_catalog() {
            return Ok(());
        }
        let peers = Peers::of(&self.node);
        let address = self.node.address_of(&newcomer.name, &newcomer.address);
        let found = match peers.status(address, false, STATUS_TIMEOUT).await {
            Ok(answer) => answer.node.unwrap_or_default(),
            // Only a node that joins sets this, and no member that has moved.
            Err(_) if newcomer.replace => return Ok(()),
            Err(error) => {
                let text = format!("{} does not answer: {}", newcomer.address, error.message());
                let unreachable = TxnError::not_committed(reason::UNREACHABLE, text);
                return Err(of_txn_error(&unreachable));
            }
        };
        if found.last_log.is_none() || era_of(found.term) >= era {
            return Ok(());
        }
        let text = format!(
            "{} has a log from before a forced promotion; nothing was changed; it must become a \
             stand-by first, so start it at its former address, or upgrade it",
            newcomer.name
        );
        Err(of_txn_error(&TxnError::invalid(reason::REFUSED, text)))
    }

    /// Fails until the databases have moved off the member `name`.
    async fn drain(&self, name: &str, successor: Option<&AddRequest>) -> Result<(), Status> {
        let departure = Departure { name, successor };
        let drained = self.database.host.drain(&self.node, departure).await;
        drained.map_err(|error| of_txn_error(&error))
    }

    /// Waits as [`AFTER_TERM_METADATA`] says, if the request has it.
    async fn wait_for_election(&self, request: &Request<StatusRequest>) -> Result<(), Status> {
        let Some(value) = request.metadata().get(AFTER_TERM_METADATA) else {
            return Ok(());
        };
        let Ok(term) = value.to_str().unwrap_or_default().parse() else {
            return Err(Status::invalid_argument(format!(
                "the metadata {AFTER_TERM_METADATA} is not a term; send decimal digits, such as 7"
            )));
        };
        let drain: &Drain = request.extensions().get().expect("the port adds it");
        tokio::select! {
            () = self.node.superseded(Term(term)) => {}
            () = drain.begun() => {}
            () = tokio::time::sleep(AFTER_TERM_WAIT) => {}
        }
        Ok(())
    }

    /// Fetches the members from the `--join` addresses. A new node knows no members until it is
    /// seeded, but its clients need them to find a working node.
    async fn members_from_join_hosts(&self, own: &NodeStatus) -> Vec<NodeStatus> {
        let ask = |host: &String| {
            let host = host.clone();
            tokio::time::timeout(2 * STATUS_TIMEOUT, async move {
                let request = mark_forwarded(StatusRequest { all_nodes: true });
                let mut client = Peers::of(&self.node)
                    .connect(&host, STATUS_TIMEOUT)
                    .await
                    .ok()?;
                let answer = client.status(request).await.ok()?.into_inner();
                let is_same_cluster = answer.node?.cluster_id == own.cluster_id;
                is_same_cluster.then_some(answer.members)
            })
        };
        let answers = futures::future::join_all(self.node.members_at().iter().map(ask)).await;
        answers
            .into_iter()
            .flatten()
            .flatten()
            .max_by_key(Vec::len)
            .unwrap_or_default()
    }

    /// Fetches the status of every member, sorted by name. `own` is the status of this node.
    async fn all(&self, own: &NodeStatus) -> Vec<NodeStatus> {
        let asked = self.node.members().into_iter().map(|member| async {
            if member.raft_id == own.raft_id {
                own.clone()
            } else {
                ask(&self.node, member).await
            }
        });
        let mut all = futures::future::join_all(asked).await;
        all.sort_by(|a, b| (&a.name, a.raft_id).cmp(&(&b.name, b.raft_id)));
        all
    }
}

/// Computes how many more failures the quorum tolerates; `None` if `members` contains no voter.
fn quorum_of(members: &[NodeStatus]) -> Option<Quorum> {
    let led = members
        .iter()
        .any(|node| node.role() == Role::Leader && !node.unreachable);
    let voters: Vec<_> = members.iter().filter(|node| node.voter).collect();
    if voters.is_empty() {
        return None;
    }

    let count = |voters: usize| i32::try_from(voters).unwrap_or(i32::MAX);
    let answer = voters.iter().filter(|node| !node.unreachable).count();
    let working = voters.iter().filter(|node| works(node, led)).count();
    let majority = voters.len() / 2 + 1;
    Some(Quorum {
        voters: voters.len() as u32,
        answer: answer as u32,
        tolerates: count(working) - count(majority),
    })
}

/// Whether a member counts towards a quorum. If the cluster has a leader (`led`), a node that knows
/// none is partitioned.
fn works(node: &NodeStatus, led: bool) -> bool {
    let able = node
        .working
        .unwrap_or_else(|| works_by_state_text(&node.state));
    let cut_off = led && node.role() != Role::Leader && node.leader.is_empty();
    able && !node.unreachable && !cut_off
}

/// Version 0.1.0 reports only in the text of its state whether it works.
fn works_by_state_text(state: &str) -> bool {
    const IDLE: [&str; 3] = ["stopped", "seeding", "waits"];
    !IDLE.iter().any(|word| state.starts_with(word))
}

/// Fetches a member's status. The member is unreachable if it does not respond or another node
/// responds at its address.
async fn ask(node: &Node, member: Member) -> NodeStatus {
    let answer = if is_unstarted(&member) {
        Err(Status::unavailable("it was added, and has not started yet"))
    } else {
        Peers::of(node)
            .status(&node.way_to(&member), false, STATUS_TIMEOUT)
            .await
    };
    // A member that begins a new cluster alone may have its former raft id there.
    let cluster_id = node.engine().identity().cluster_id.to_string();
    let state = match answer {
        Ok(StatusResponse {
            node: Some(node), ..
        }) if node.raft_id == member.raft_id && node.cluster_id == cluster_id => {
            return NodeStatus {
                voter: member.voter,
                aim: member.aim,
                ..node
            };
        }
        Ok(StatusResponse {
            node: Some(node), ..
        }) => format!("another node answers there: {}", node.name),
        Ok(_) => "an empty response".to_owned(),
        Err(error) => error.message().to_owned(),
    };
    NodeStatus {
        unreachable: true,
        state,
        ..listed(member)
    }
}

/// What the membership says of a member.
fn listed(member: Member) -> NodeStatus {
    NodeStatus {
        name: member.name,
        raft_id: member.raft_id,
        address: member.address,
        voter: member.voter,
        aim: member.aim,
        ..NodeStatus::default()
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn the_quorum_is_counted_in_voters_that_answer() {
        let node = |voter, unreachable| NodeStatus {
            voter,
            unreachable,
            ..NodeStatus::default()
        };
        let tolerates = |nodes: &[NodeStatus]| quorum_of(nodes).map(|quorum| quorum.tolerates);
        let up = node(true, false);
        let down = node(true, true);
        let observer = node(false, false);
        assert_eq!(tolerates(&[]), None);
        assert_eq!(
            tolerates(&[up.clone(), up.clone(), up.clone(), observer.clone()]),
            Some(1)
        );
        assert_eq!(
            tolerates(&[up.clone(), up.clone(), down.clone(), observer]),
            Some(0)
        );
        assert_eq!(tolerates(&[up.clone(), down.clone(), down]), Some(-1));
        assert_eq!(tolerates(&[up]), Some(0));
    }

    #[test]
    fn a_reachable_voter_that_cannot_append_does_not_count() {
        let node = |role: Role, state: &str| NodeStatus {
            voter: true,
            role: role.into(),
            leader: "n1".to_owned(),
            state: state.to_owned(),
            ..NodeStatus::default()
        };
        let leader = node(Role::Leader, "ready");
        let follower = node(Role::Follower, "ready");
        let with = |third: NodeStatus| {
            let quorum =
                quorum_of(&[leader.clone(), follower.clone(), third]).expect("there are voters");
            (quorum.answer, quorum.tolerates)
        };
        assert_eq!(with(follower.clone()), (3, 1));
        assert_eq!(
            with(NodeStatus {
                working: Some(false),
                ..follower.clone()
            }),
            (3, 0)
        );
        for old in [
            "stopped: File too large",
            "seeding from n1, 3 MiB received",
            "waits for space on its disk",
        ] {
            assert_eq!(with(node(Role::Follower, old)), (3, 0), "{old}");
        }
        assert_eq!(
            with(NodeStatus {
                leader: String::new(),
                ..follower.clone()
            }),
            (3, 0),
            "partitioned from n1"
        );
        let searching = NodeStatus {
            leader: String::new(),
            ..follower
        };
        let tolerates = quorum_of(&[searching.clone(), searching.clone(), searching])
            .map(|quorum| quorum.tolerates);
        assert_eq!(tolerates, Some(1), "all voters work and can elect a leader");
    }
}
