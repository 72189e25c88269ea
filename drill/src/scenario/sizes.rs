//! Grows a cluster from one node to three and five, replaces two nodes, and shrinks it to three.
//!
//! Between the steps the script kills and restarts the leader and a follower. It also kills each
//! new node while that node is still a learner. The first replaced node is dead, and the second is
//! the leader.

use std::time::Duration;

use calamus_client::proto::{AddRequest, Aim, ReplaceRequest};
use calamus_client::{Client, TxnError};
use calamus_harness::{Context, Error, LIMIT, Result, Wait};

use super::{Stage, changes, kills};

/// The data written before the first node joins, in addition to the load.
const FILLING_BYTES: usize = 16 << 20;
const POLL: Duration = Duration::from_millis(20);

/// Runs the whole sequence once.
pub(super) async fn script(stage: &mut Stage) -> Result<()> {
    changes::fill(stage, FILLING_BYTES).await?;
    for size in [3, 5] {
        while stage.cluster.members().len() < size {
            let since = stage.note(format!(
                "a node joins a cluster of {}",
                stage.cluster.members().len()
            ));
            let new = killed_while_it_joins(stage).await?;
            stage
                .admin
                .cluster()
                .promote(stage.cluster.name(new))
                .await
                .context("cannot promote the new node")?;
            votes(stage, new).await?;
            stage.cluster.spread_database().await?;
            stage.wait_for_recovery(since).await?;
        }
        clients_know_all_members(stage).await?;
        kills::leader(stage).await?;
        kills::follower(stage).await?;
    }
    let dead = stage.draw_follower().await?;
    stage.fault(format!("kill -9 {}, permanently", stage.cluster.name(dead)));
    stage.cluster.kill(dead);
    replace(stage, dead).await?;
    kills::leader(stage).await?;
    let leader = stage.cluster.leader().await?;
    replace(stage, leader).await?;
    clients_know_all_members(stage).await?;
    while stage.cluster.members().len() > 3 {
        kills::leader(stage).await?;
        remove_one(stage).await?;
        kills::follower(stage).await?;
    }
    Ok(())
}

/// A client learns of new members only every few seconds. Until then, a kill could take the only
/// node that it knows.
async fn clients_know_all_members(stage: &Stage) -> Result<()> {
    let members = stage.cluster.members();
    let knows_all = |client: &Client| {
        let known = client.topology().nodes;
        let mut names = members.iter().map(|member| member.name());
        names.all(|name| known.iter().any(|node| node.name == name))
    };
    let wait = Wait::until("every client knows all members").every_ms(100);
    let idle_clients = [&stage.client, &stage.admin];
    while !idle_clients.into_iter().all(knows_all) || !stage.load_clients.iter().all(knows_all) {
        // An idle client does not look for members.
        for client in idle_clients {
            let _ = client.cluster().status(false).await;
        }
        wait.pause().await?;
    }
    Ok(())
}

/// Starts a learner, kills it once it is a member, and restarts it. Returns its number.
async fn killed_while_it_joins(stage: &mut Stage) -> Result<usize> {
    let host = stage.cluster.leader().await?;
    let new = stage.cluster.grow_learner(host)?;
    stage.watch_nodes();
    let status = stage.cluster.admitted(new).await?;
    stage.fault(format!("kill -9 {}, which joins", stage.cluster.name(new)));
    stage.cluster.kill(new);
    if status.voter {
        stage.finding(format!(
            "{} votes although it was not promoted",
            stage.cluster.name(new)
        ));
    }
    stage.restart(new)?;
    stage.cluster.admitted(new).await?;
    Ok(new)
}

/// Replaces `old`, dead or alive, with a new node.
async fn replace(stage: &mut Stage, old: usize) -> Result<()> {
    let old_name = stage.cluster.name(old).to_owned();
    let new = killed_while_it_joins(stage).await?;
    let status = stage.cluster.admitted(new).await?;
    let since = stage.note(format!(
        "{} takes the place of {old_name}",
        stage.cluster.name(new)
    ));
    let request = ReplaceRequest {
        old: old_name.clone(),
        new: Some(AddRequest {
            name: status.name,
            raft_id: status.raft_id,
            address: status.address,
            aim: Aim::Voter.into(),
            replace: false,
            cluster_id: status.cluster_id,
        }),
        old_may_be_alive: stage.cluster.nodes()[old].process().is_some(),
    };
    let admin = stage.admin.cluster();
    let done = async {
        let ask = || admin.replace(request.clone());
        while !changes::after_draining(ask).await?.done {
            tokio::time::sleep(POLL).await;
        }
        Ok::<(), TxnError>(())
    };
    let done = tokio::time::timeout(LIMIT, done).await;
    let done = done.map_err(|_| {
        Error::new(format!(
            "{old_name} was not replaced in {} s",
            LIMIT.as_secs()
        ))
    })?;
    done.context(format!("{old_name} was not replaced"))?;
    votes(stage, new).await?;
    retire(stage, old, since).await
}

/// Waits until a new node votes, and records whether it was seeded or caught up from the log.
async fn votes(stage: &mut Stage, new: usize) -> Result<()> {
    stage.cluster.joined(new).await?;
    if stage.cluster.database().is_some() {
        // The remark would describe `default`, which has no load.
        return Ok(());
    }
    let status = stage.cluster.admitted(new).await?;
    let name = stage.cluster.name(new).to_owned();
    stage.remark(match status.generation {
        0 | 1 => format!("{name} was filled by the log"),
        _ => format!("{name} was filled by a seeding"),
    });
    Ok(())
}

/// Removes a follower.
async fn remove_one(stage: &mut Stage) -> Result<()> {
    let node = stage.draw_follower().await?;
    let name = stage.cluster.name(node).to_owned();
    let since = stage.note(format!("{name} is removed"));
    let admin = stage.admin.cluster();
    match changes::after_draining(|| admin.remove(&name, "")).await {
        Err(TxnError::Unknown(failure)) => {
            stage.remark(format!(
                "the removal of {name} had an unknown outcome: {failure}"
            ));
            finish_removal(stage, &name).await?;
        }
        answer => {
            let members = answer.context(format!("cannot remove {name}"))?;
            if members.iter().any(|member| member.name == name) {
                stage.finding(format!("{name} was removed but is still a member"));
            }
        }
    }
    retire(stage, node, since).await
}

/// Resolves an unknown outcome as an operator does: requests the removal for as long as the status
/// lists the member.
async fn finish_removal(stage: &Stage, name: &str) -> Result<()> {
    let admin = stage.admin.cluster();
    let wait = Wait::until(format!("{name} is no longer a member")).every_ms(100);
    loop {
        if let Ok(status) = admin.status(true).await
            && !status.members.is_empty()
            && status.members.iter().all(|member| member.name != name)
        {
            return Ok(());
        }
        // The leader refuses this request if the first one takes effect meanwhile.
        match admin.remove(name, "").await {
            Ok(_) => wait.pause().await?,
            Err(refusal) => wait.pause().await.context(refusal)?,
        }
    }
}

/// Stops a removed node and excludes it from the final comparison.
async fn retire(stage: &mut Stage, node: usize, since: u64) -> Result<()> {
    stage.cluster.forget(node)?;
    stage.watch_nodes();
    stage.wait_for_recovery(since).await
}
