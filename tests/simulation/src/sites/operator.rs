//! The operator's commands. Each step may set a trap on a disk, and each command is itself
//! interrupted and repeated.

use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_client::Credentials;
use calamus_client::site::{Site, SiteError};
use tokio::time::{sleep, timeout};

use super::settle::says_it_is_stranded;
use super::{Nodes, STEP_LIMIT};
use crate::cluster::{Member, Trap, cluster};
use crate::operator::IS_DONE;
use crate::plan::time_between;
use crate::trace;

/// Notes a step, and often lets the power of the node that it names fail soon.
fn endanger(step: &str) {
    trace::note(format_args!("OPERATOR {step}"));
    let named = cluster()
        .machines
        .iter()
        .find(|node| step.starts_with(&node.name));
    if let Some(node) = named
        && !IS_DONE.load(Ordering::Relaxed)
        && rand::random()
    {
        node.state().disk_faults.trap = Some(Trap {
            file: None,
            calls: rand::random_range(0..80),
            delay: Duration::ZERO,
        });
    }
}

/// Runs a command until it succeeds. While the faults go on, it is often interrupted.
async fn repeat(nodes: Nodes, command: impl AsyncFn(&Site) -> Result<(), SiteError>) {
    loop {
        let usable = nodes.iter().filter(|node| !says_it_is_stranded(node));
        let site = Site::new(
            usable.map(Member::address).collect(),
            Credentials::default(),
            Duration::from_secs(10),
        );
        if site.size() == 0 {
            trace::count("sites whose nodes all keep their databases", 1);
            return;
        }
        let limit = if IS_DONE.load(Ordering::Relaxed) {
            STEP_LIMIT
        } else {
            time_between(500.0, 20_000.0)
        };
        match timeout(limit, command(&site)).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => trace::note(format_args!("OPERATOR tries again: {error}")),
            Err(_) => trace::count("interrupted commands", 1),
        }
        sleep(time_between(100.0, 500.0)).await;
    }
}

pub async fn switch(to: Nodes) {
    repeat(to, async |site| site.switch(&endanger).await).await;
}

/// A repeated command promotes a member again if it finds the site without a leader.
pub async fn promote(nodes: Nodes) {
    repeat(nodes, async |site| match site.plan_promotion().await {
        Err(SiteError::Refused(why)) if why.contains("has followed a promotion already") => {
            trace::count("promotions that were refused for another", 1);
            Ok(())
        }
        plan => site.promote(&plan?, &endanger).await,
    })
    .await;
}
