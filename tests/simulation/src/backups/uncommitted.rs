//! A leader that is cut off takes a backup while its log has entries that will never commit.
//!
//! The schedule needs a quorum for its claim, so the node's probe takes this backup, into a store of
//! its own. The ledger then gets the backup's last entry, and later that of the next leader.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::claims::check_history;
use super::writer::{Writer, any_write};
use crate::cluster::{Member, backups, cluster};
use crate::databases::disaster::back_up;
use crate::databases::lag::Cut;
use crate::plan::time_between;
use crate::trace;

const ROUNDS: usize = 3;
/// It outlasts the write to the leader's journal, and its next report.
const WRITE_TIME: Duration = Duration::from_millis(250);
/// The longest wait for the other nodes to elect a leader.
const ELECTION_TIME: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(50);

/// `default` is the writer of that database.
pub async fn run(default: &Writer) {
    for _ in 0..ROUNDS {
        let leader = leader_with_peers().await;
        // The next backup can then be an increment.
        back_up_and_check(leader, default).await;
        let mut cuts = Vec::new();
        for peer in cluster().members() {
            if peer.name != leader.name {
                cuts.push(Cut::between(leader, peer));
            }
        }
        let _ = timeout(WRITE_TIME, Box::pin(default.client.txn(any_write()))).await;
        let status = leader.view().status;
        let is_ahead = status.last_log != status.applied;
        trace::count("backups of a log with uncommitted entries", is_ahead.into());

        let healing = async {
            let _ = timeout(ELECTION_TIME, wait_for_successor(leader)).await;
            drop(cuts);
        };
        tokio::join!(back_up_and_check(leader, default), healing);
    }
}

/// Waits until the others can elect a leader without this one.
async fn leader_with_peers() -> &'static Member {
    loop {
        sleep(time_between(1000.0, 3000.0)).await;
        let can_elect = cluster().members().len() >= 3 && cluster().is_settled();
        if can_elect && let Some(leader) = cluster().leader() {
            return leader;
        }
    }
}

async fn wait_for_successor(former: &Member) {
    while cluster().leader().is_none_or(|one| one.name == former.name) {
        sleep(POLL).await;
    }
}

async fn back_up_and_check(member: &Member, default: &Writer) {
    back_up(member).await;
    let catalog = backups().list().expect("their disk works");
    if let Some(newest) = catalog.newest() {
        check_history(&format!("the backup {}", newest.id), default, &newest.end);
    }
}
