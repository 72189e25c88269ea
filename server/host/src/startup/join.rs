//! Joining a cluster: fetch its identity from a member, then ask to be added.
//!
//! A new directory never starts as a voter. It adopts the cluster's ids, draws its own raft id and
//! joins as a learner; the leader promotes it later. It replaces an unreachable member of the same
//! name. If that member is reachable, the new node is rejected.

use std::time::Duration;

use calamus_disk::ids::ClusterId;
use calamus_proto::v1::{AddRequest, NodeStatus, StatusResponse};
use calamus_replication::raft::addresses::resolve_all;
use futures::future::join_all;
use tokio::time::Instant;
use tonic::Code;
use tracing::{debug, info, warn};

use crate::failure::Failure;
use crate::peer::Peers;

pub(super) const PAUSE: Duration = Duration::from_millis(250);
/// The timeout for a member's status. The member queries its own peers first.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout before an add request is retried. A membership change waits for a quorum.
pub(super) const ADD_TIMEOUT: Duration = Duration::from_secs(30);
/// Failed attempts between warnings.
pub(super) const WARN_EVERY: u32 = 40;

/// The identity and members of the cluster to join.
#[derive(Clone, Debug)]
pub struct Joined {
    /// The id of the cluster.
    pub cluster_id: u128,
    /// The id of its database.
    pub database_id: u128,
    /// The status of every member.
    pub members: Vec<NodeStatus>,
}

/// One member's description of its cluster.
pub(super) struct HostResponse {
    /// The address that responded.
    pub host: String,
    pub cluster: Joined,
    /// Whether the cluster has a leader and a reachable quorum.
    pub is_led: bool,
    /// The queried addresses that did not respond.
    pub silent: Vec<String>,
}

/// Asks `hosts` for their cluster on behalf of a new node. Retries until one responds or `timeout`
/// expires.
///
/// # Errors
/// If no host responds, or if the hosts belong to different clusters, which would make the choice
/// random.
pub(super) async fn ask_all(
    peers: &Peers,
    hosts: &[String],
    timeout: Duration,
) -> Result<HostResponse, Failure> {
    let (mut found, _) = query_hosts(peers, hosts, timeout, &|found| !found.is_empty()).await?;
    let first_id = found[0].cluster.cluster_id;
    if let Some(other) = found
        .iter()
        .find(|other| other.cluster.cluster_id != first_id)
    {
        let of = |it: &HostResponse| {
            format!(
                "{} belongs to cluster {}",
                it.host,
                ClusterId(it.cluster.cluster_id)
            )
        };
        return Err(Failure::new(
            "the --join addresses belong to different clusters",
            format!("{}, and {}", of(&found[0]), of(other)),
            "list only nodes of the cluster to join",
        ));
    }
    Ok(found.swap_remove(0))
}

/// Asks the node at `host` for its cluster. Retries until it responds or `timeout` expires.
///
/// # Errors
/// If the node does not respond.
pub async fn ask(peers: &Peers, host: &str, timeout: Duration) -> Result<Joined, Failure> {
    Ok(ask_all(peers, &[host.to_owned()], timeout).await?.cluster)
}

/// Like [`ask_all`], but prefers a response from the cluster `wanted`. Retries while no such
/// response has arrived and a silent host may still send one.
///
/// # Errors
/// If no host responds.
pub(super) async fn ask_for(
    peers: &Peers,
    hosts: &[String],
    timeout: Duration,
    wanted: Option<ClusterId>,
) -> Result<HostResponse, Failure> {
    let is_wanted = |found: &HostResponse| wanted.is_none_or(|id| id.0 == found.cluster.cluster_id);
    let (mut found, silent) =
        query_hosts(peers, hosts, timeout, &|found| found.iter().any(is_wanted)).await?;
    let best = found.iter().position(is_wanted).unwrap_or(0);
    Ok(HostResponse {
        silent,
        ..found.swap_remove(best)
    })
}

/// Returns at least one response, and the silent hosts. Retries until the responses are `enough`,
/// no more can arrive, or `timeout` expires.
async fn query_hosts(
    peers: &Peers,
    hosts: &[String],
    timeout: Duration,
    enough: &(dyn Fn(&[HostResponse]) -> bool + Sync),
) -> Result<(Vec<HostResponse>, Vec<String>), Failure> {
    let until = Instant::now() + timeout;
    loop {
        let places = places_of(peers, hosts).await;
        let asked = places
            .iter()
            .map(|host| async move { (host, peers.status(host, true, RESPONSE_TIMEOUT).await) });
        let mut found = Vec::new();
        let mut silent = Vec::new();
        for (host, answer) in join_all(asked).await {
            match answer {
                Ok(status) => found.push(parse_response(peers, host, status)?),
                Err(error) => silent.push((host, error)),
            }
        }

        // A node that dies during the call gives other codes than one that is down.
        let may_recover = silent.iter().any(|(_, error)| !is_permanent(error.code()));
        let may_come = may_recover && Instant::now() < until;
        let is_final = !found.is_empty() && !may_come;
        if enough(&found) || is_final {
            let silent_hosts = silent.into_iter().map(|(host, _)| host.clone()).collect();
            return Ok((found, silent_hosts));
        }

        let why: Vec<String> = match &silent[..] {
            [(_, error)] => vec![error.message().to_owned()],
            several => several
                .iter()
                .map(|(host, error)| format!("{host}: {}", error.message()))
                .collect(),
        };
        if !may_come {
            return Err(Failure::new(
                format!("cannot join the cluster of {}", hosts.join(", ")),
                why.join("; "),
                "check the address after --join, that a node of the cluster runs there, and that \
                 both agree on --certs",
            ));
        }
        info!(why = why.join("; "), "the node to join does not answer yet");
        tokio::time::sleep(PAUSE).await;
    }
}

fn parse_response(
    peers: &Peers,
    host: &str,
    status: StatusResponse,
) -> Result<HostResponse, Failure> {
    let node = status.node.unwrap_or_default();
    let has_access_control = node
        .security
        .as_ref()
        .is_some_and(|theirs| theirs.access_control);
    if has_access_control && !peers.credentials().dialer().is_secure() {
        let next = "start this node with --certs DIR and without --allow-plain";
        return Err(Failure::new(
            format!("cannot join the cluster of {host}"),
            "it has access control",
            next,
        ));
    }

    let is_led =
        !node.leader.is_empty() && status.quorum.is_some_and(|quorum| quorum.tolerates >= 0);
    let parse = |what: &str, text: &str| {
        u128::from_str_radix(text, 16).map_err(|_| {
            Failure::new(
                format!("cannot join the cluster of {host}"),
                format!("its {what} `{text}` is not a number of 32 hex digits"),
                "check that the same version of Calamus runs there",
            )
        })
    };
    let cluster = Joined {
        cluster_id: parse("cluster id", &node.cluster_id)?,
        database_id: parse("database id", &node.database_id)?,
        members: if status.members.is_empty() {
            vec![node]
        } else {
            status.members
        },
    };
    Ok(HostResponse {
        host: host.to_owned(),
        cluster,
        is_led,
        silent: Vec::new(),
    })
}

/// Rejects a name that another reachable member uses.
pub fn check_name(joined: &Joined, name: &str, raft_id: Option<u64>) -> Result<(), Failure> {
    match joined.members.iter().find(|member| member.name == name) {
        Some(other) if !other.unreachable && Some(other.raft_id) != raft_id => Err(Failure::new(
            format!("the name {name} is taken"),
            format!(
                "a node of this name runs at {} in the cluster to join",
                other.address
            ),
            "choose another --name; to replace that node, stop it first",
        )),
        _ => Ok(()),
    }
}

/// Asks the node at `host` to add this node, and retries until it succeeds. The leader then seeds
/// and promotes the node.
///
/// Fails only if the cluster rejects the request permanently.
pub async fn become_member(peers: &Peers, host: &str, request: AddRequest) -> Result<(), Failure> {
    become_member_through(peers, host, &[], request).await
}

/// As [`become_member`], but also asks the `others` while `host` fails. That node may be gone for good.
pub(crate) async fn become_member_through(
    peers: &Peers,
    host: &str,
    others: &[String],
    request: AddRequest,
) -> Result<(), Failure> {
    let mut failures = 0;
    loop {
        let error = match peers.add(host, request.clone(), ADD_TIMEOUT).await {
            Ok(_) => break,
            Err(error) => error,
        };
        if is_added_by_any(peers, others, host, &request).await {
            break;
        }
        if is_permanent(error.code()) {
            return Err(Failure::new(
                format!("the cluster of {host} does not take this node"),
                error.message(),
                "check --join, --name and --dir; `calamus cluster status` shows the members",
            ));
        }
        if failures % WARN_EVERY == 0 {
            warn!(host, why = error.message(), "not a member yet; retrying");
        }
        failures += 1;
        tokio::time::sleep(PAUSE).await;
    }
    info!("this node is a member of the cluster");
    Ok(())
}

/// Asks each of `hosts` once, except `asked` and this node. The request names its cluster, so no
/// other one takes it.
async fn is_added_by_any(
    peers: &Peers,
    hosts: &[String],
    asked: &str,
    request: &AddRequest,
) -> bool {
    for place in places_of(peers, hosts).await {
        if place == asked || place == request.address {
            continue;
        }
        match peers.add(&place, request.clone(), ADD_TIMEOUT).await {
            Ok(_) => return true,
            Err(error) => debug!(host = place, why = error.message(), "not added"),
        }
    }
    false
}

/// The addresses of the nodes at `hosts`. One name may stand for several.
async fn places_of(peers: &Peers, hosts: &[String]) -> Vec<String> {
    if peers.credentials().dialer().uses_unix_sockets() {
        return hosts.to_vec();
    }
    let lookups = hosts.iter().map(|host| resolve_all(host, RESPONSE_TIMEOUT));
    join_all(lookups).await.concat()
}

/// Whether a retry would fail in the same way. A concurrent membership change gives ABORTED and is
/// retried; see `status.rs`.
pub(super) fn is_permanent(code: Code) -> bool {
    use Code::{
        AlreadyExists, FailedPrecondition, InvalidArgument, PermissionDenied, Unauthenticated,
        Unimplemented,
    };
    matches!(
        code,
        InvalidArgument
            | AlreadyExists
            | FailedPrecondition
            | PermissionDenied
            | Unauthenticated
            | Unimplemented
    )
}
