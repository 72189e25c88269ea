//! Joining a cluster: asking a node of it who they are, and then to be added.
//!
//! A new directory never votes. It takes the cluster's ids, draws a raft id of its own, and is added as a learner; the
//! leader promotes it. A node of the same name that does not answer any more is replaced by it; one that answers
//! keeps its name, and the new one is refused.

use std::time::Duration;

use calamus_engine::ids::ClusterId;
use calamus_proto::v1::{AddRequest, NodeStatus, StatusResponse};
use calamus_replication::network::names::places_behind;
use futures::future::join_all;
use tokio::time::Instant;
use tonic::Code;
use tracing::{info, warn};

use crate::failure::Failure;
use crate::peer;

const PAUSE: Duration = Duration::from_millis(250);
/// How long a node may take to say which cluster it is in. It asks the others first.
const ANSWER_LIMIT: Duration = Duration::from_secs(3);
/// A change of the membership waits for a quorum; it is asked for again after this time.
const ADD_TIMEOUT: Duration = Duration::from_secs(30);
/// So often a failure is told.
const COMPLAIN_EVERY: u32 = 40;

/// What the node that is joined says about the cluster.
#[derive(Clone, Debug)]
pub struct Joined {
    /// Who answered: HOST:PORT.
    pub host: String,
    /// 32 hex digits.
    pub cluster_id: u128,
    /// 32 hex digits.
    pub database_id: u128,
    /// Whether a quorum of its voters answers, and has a leader.
    pub is_led: bool,
    /// Every member.
    pub members: Vec<NodeStatus>,
    /// Who did not answer, of all that were asked.
    pub silent: Vec<String>,
}

/// Asks the nodes at `hosts` which cluster they are in, for a node that is in none yet. Tries again as long as `patience` while
/// none answers.
///
/// # Errors
/// When none answers, or they are not of one cluster: then it would be chance which one is joined.
pub async fn ask_all(hosts: &[String], patience: Duration) -> Result<Joined, Failure> {
    let (mut found, _) = answers(hosts, patience, |found| !found.is_empty()).await?;
    if let Some(other) = found.iter().find(|other| other.cluster_id != found[0].cluster_id) {
        let of = |it: &Joined| format!("{} belongs to cluster {}", it.host, ClusterId(it.cluster_id));
        return Err(Failure::new(
            "the nodes after --join are not of one cluster",
            format!("{}, and {}", of(&found[0]), of(other)),
            "name nodes of the cluster that is to be joined, and no others",
        ));
    }
    Ok(found.swap_remove(0))
}

/// As [`ask_all`], of one node.
///
/// # Errors
/// When it does not answer.
pub async fn ask(host: &str, patience: Duration) -> Result<Joined, Failure> {
    ask_all(&[host.to_owned()], patience).await
}

/// Asks the same for a node that is in the cluster `wanted`: who is in it counts before all others. Tries again as long as
/// `patience` while none of that cluster answers, and one that may be of it does not.
///
/// # Errors
/// When none answers.
pub async fn ask_for(hosts: &[String], patience: Duration, wanted: Option<ClusterId>) -> Result<Joined, Failure> {
    let is_wanted = |found: &Joined| wanted.is_none_or(|id| id.0 == found.cluster_id);
    let (mut found, silent) = answers(hosts, patience, |found| found.iter().any(is_wanted)).await?;
    let best = found.iter().position(is_wanted).unwrap_or(0);
    Ok(Joined { silent, ..found.swap_remove(best) })
}

/// Who answers, and who does not: at least one does. Asks again until what it has is `enough`, or nobody else will answer, or
/// `patience` ends.
async fn answers(
    hosts: &[String],
    patience: Duration,
    enough: impl Fn(&[Joined]) -> bool,
) -> Result<(Vec<Joined>, Vec<String>), Failure> {
    let until = Instant::now() + patience;
    loop {
        let places = join_all(hosts.iter().map(|host| places_behind(host, ANSWER_LIMIT))).await.concat();
        let asked = places.iter().map(|host| async move { (host, peer::status(host, true, ANSWER_LIMIT).await) });
        let (mut found, mut silent) = (Vec::new(), Vec::new());
        for (host, answer) in join_all(asked).await {
            match answer {
                Ok(status) => found.push(joined(host, status)?),
                Err(error) => silent.push((host, error)),
            }
        }
        let may_come = silent.iter().any(|(_, error)| peer::may_pass(error)) && Instant::now() < until;
        if enough(&found) || (!found.is_empty() && !may_come) {
            return Ok((found, silent.into_iter().map(|(host, _)| host.clone()).collect()));
        }
        let why: Vec<String> = match &silent[..] {
            [(_, error)] => vec![error.message().to_owned()],
            several => several.iter().map(|(host, error)| format!("{host}: {}", error.message())).collect(),
        };
        if !may_come {
            return Err(Failure::new(
                format!("cannot join the cluster of {}", hosts.join(", ")),
                why.join("; "),
                "check the address after --join, and that a node of the cluster runs there",
            ));
        }
        info!(why = why.join("; "), "the node to join does not answer yet");
        tokio::time::sleep(PAUSE).await;
    }
}

fn joined(host: &str, status: StatusResponse) -> Result<Joined, Failure> {
    let node = status.node.unwrap_or_default();
    let is_led = !node.leader.is_empty() && status.quorum.is_some_and(|quorum| quorum.tolerates >= 0);
    let parse = |what: &str, text: &str| {
        u128::from_str_radix(text, 16).map_err(|_| {
            Failure::new(
                format!("cannot join the cluster of {host}"),
                format!("its {what} `{text}` is not a number of 32 hex digits"),
                "check that the same version of Calamus runs there",
            )
        })
    };
    Ok(Joined {
        host: host.to_owned(),
        cluster_id: parse("cluster id", &node.cluster_id)?,
        database_id: parse("database id", &node.database_id)?,
        is_led,
        members: if status.members.is_empty() { vec![node] } else { status.members },
        silent: Vec::new(),
    })
}

/// Refuses a name that a living member has.
pub fn check_name(joined: &Joined, name: &str, raft_id: Option<u64>) -> Result<(), Failure> {
    match joined.members.iter().find(|member| member.name == name) {
        Some(other) if !other.unreachable && Some(other.raft_id) != raft_id => Err(Failure::new(
            format!("the name {name} is taken"),
            format!("a node of this name runs at {} in the cluster that is to be joined", other.address),
            "choose another --name; to replace that node, stop it first",
        )),
        _ => Ok(()),
    }
}

/// Asks the node at `host` until this node is known to the cluster. The leader seeds and promotes it by itself then.
///
/// Ends with an error only when the cluster refuses for good.
pub async fn become_member(host: &str, request: AddRequest) -> Result<(), Failure> {
    let mut failures = 0;
    loop {
        match peer::add(host, request.clone(), ADD_TIMEOUT).await {
            Ok(answer) => {
                info!(members = answer.members.len(), "this node is a member of the cluster");
                return Ok(());
            }
            Err(error) if refused_for_good(error.code()) => {
                return Err(Failure::new(
                    format!("the cluster of {host} does not take this node"),
                    error.message(),
                    "check --join, --name and --dir; `calamus cluster status` shows the members",
                ));
            }
            Err(error) => {
                if failures % COMPLAIN_EVERY == 0 {
                    warn!(host, why = error.message(), "not a member yet; trying on");
                }
                failures += 1;
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

/// What the leader refuses by the request or by who is a member (FAILED_PRECONDITION) it refuses again; that another change
/// is under way is not among that, see `status`.
fn refused_for_good(code: Code) -> bool {
    matches!(
        code,
        Code::InvalidArgument
            | Code::AlreadyExists
            | Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::Unimplemented
    )
}
