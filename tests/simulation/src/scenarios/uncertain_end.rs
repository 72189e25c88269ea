//! A node loses the end of its log, while the only other node that has it is down.

use std::io::IoSlice;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use calamus_client::Client;
use calamus_disk::{Disk, OpenMode};
use calamus_engine::journal::survey;
use calamus_engine::offline::{FindingKind, check_directory};
use calamus_kernel::simulated;
use tokio::time::sleep;

use super::{
    assert_everywhere, close, get_from, kill, leader, peers_of, put, restart, start, start_with,
    until,
};
use crate::cluster::{Member, cluster, directory};
use crate::load::connect;
use crate::plan::Plan;

/// Many election timeouts.
const LONG: Duration = Duration::from_secs(10);

/// Three nodes, of which two have acknowledged the value "new".
struct Story {
    client: Client,
    leader: &'static Member,
    /// It was killed directly after that write.
    victim: &'static Member,
    /// It was killed before that write.
    behind: &'static Member,
}

impl Story {
    async fn begin() -> Story {
        // These nodes lack the layer of tickets, whose writes could follow the last one.
        let plan = Plan {
            upgrades_layers: true,
            ..Plan::calm()
        };
        start_with(plan, "").await;
        let client = connect().await;
        put(&client, "old").await;
        assert_everywhere("key", "old").await;
        let leader = leader().await;
        let [victim, behind] = peers_of(leader)[..] else {
            unreachable!("there are three voters");
        };
        kill(behind);
        put(&client, "new").await;
        kill(victim);
        // This also keeps the operator from accepting a loss on this node.
        victim.state().had_rot = true;
        Story {
            client,
            leader,
            victim,
            behind,
        }
    }

    fn victims_disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.victim.state().disk.clone())
    }

    /// The victim's last segment, and the offsets of its last group and of that group's end.
    fn last_group(&self) -> (PathBuf, u64, u64) {
        let data = self.victim.data_file().unwrap();
        let journal = data.path().with_file_name("journal");
        let mut last_frame = 0;
        let found = survey(&self.victims_disk(), &journal, &mut |_, position, _| {
            last_frame = position.0;
        });
        let found = found.unwrap();
        let segment = found.segments.last().unwrap();
        let group = last_frame % segment.bytes - 64;
        (segment.file.clone(), group, found.end.0 % segment.bytes)
    }

    fn flip_a_bit(&self) {
        let (segment, group, _) = self.last_group();
        self.victim.state().disk.flip_bit(&segment, group + 140, 0);
    }

    fn zero_the_last_write(&self) {
        let (segment, group, end) = self.last_group();
        let file = self.victims_disk().open(&segment, OpenMode::Write).unwrap();
        let zeros = vec![0; (end + 64 - group) as usize];
        file.write_at(&[IoSlice::new(&zeros)], group).unwrap();
    }

    /// Starts the two nodes that lack the write, without the third.
    async fn restart_without_the_leader(&self) {
        kill(self.leader);
        restart(self.victim).await;
        restart(self.behind).await;
        sleep(LONG).await;
    }

    async fn assert_waits_and_keeps_the_write(self) {
        let report = check_directory(&self.victims_disk(), directory(), &mut |_| {}).unwrap();
        assert_eq!(report.findings[0].kind, FindingKind::UncertainEnd);

        self.restart_without_the_leader().await;
        assert!(cluster().leader().is_none());
        // The first start has erased the damaged bytes.
        kill(self.victim);
        restart(self.victim).await;
        sleep(LONG).await;
        assert!(cluster().leader().is_none());
        let state = self.victim.view().status.state;
        let command = format!("`calamus cluster accept-loss {}`", self.leader.name);
        assert!(state.contains(&command), "{state}");

        restart(self.leader).await;
        assert_everywhere("key", "new").await;
        close().await;
    }
}

#[simulated]
async fn a_flipped_bit_in_the_last_write_makes_the_cluster_wait_for_the_other_copy() {
    let story = Story::begin().await;
    story.flip_a_bit();
    story.assert_waits_and_keeps_the_write().await;
}

#[simulated]
async fn a_zeroed_last_write_makes_the_cluster_wait_for_the_other_copy() {
    let story = Story::begin().await;
    story.zero_the_last_write();
    story.assert_waits_and_keeps_the_write().await;
}

#[simulated]
async fn an_accepted_loss_ends_the_wait() {
    let story = Story::begin().await;
    story.zero_the_last_write();
    story.restart_without_the_leader().await;
    assert!(cluster().leader().is_none());

    cluster().begin_timeline();
    let lost = story.leader.name.clone();
    story.victim.state().losses_to_accept.insert(lost);
    let read = async || get_from(story.behind, "key").await.ok();
    assert_eq!(until("the two elect a leader", read).await, "old");
    put(&story.client, "later").await;
}

#[simulated]
async fn a_node_that_has_the_write_gets_the_vote() {
    let story = Story::begin().await;
    story.flip_a_bit();
    kill(story.leader);
    restart(story.victim).await;
    restart(story.leader).await;
    let read = async || get_from(story.victim, "key").await.ok();
    assert_eq!(until("the two elect a leader", read).await, "new");
}

#[simulated]
async fn a_leader_sends_the_write_again_that_a_follower_has_lost() {
    let story = Story::begin().await;
    story.zero_the_last_write();
    restart(story.behind).await;
    let raft_id = story.victim.view().status.raft_id;
    restart(story.victim).await;
    assert_everywhere("key", "new").await;
    assert_eq!(story.victim.view().status.raft_id, raft_id, "no refill");

    // Its vote counts again.
    put(&story.client, "later").await;
    assert_everywhere("key", "later").await;
    kill(leader().await);
    put(&story.client, "last").await;
}

#[simulated]
async fn an_observer_that_has_lost_an_acknowledged_entry_is_refilled() {
    let plan = Plan {
        voters: 4,
        upgrades_layers: true,
        ..Plan::calm()
    };
    start_with(plan, "").await;
    let client = connect().await;
    let leader = leader().await;
    let [victim, behind, _] = peers_of(leader)[..] else {
        unreachable!("there are four voters");
    };
    let demote = async || {
        let change = client.cluster().observe(&victim.name, "").await.ok()?;
        change.done.then_some(())
    };
    until("the node is an observer", demote).await;
    sleep(LONG).await;
    let raft_id = victim.view().status.raft_id;

    // The high-water mark covers the first write after a pause.
    put(&client, "old").await;
    sleep(Duration::from_millis(10)).await;
    put(&client, "new").await;
    // By then the observer has answered too, but has not attested the write.
    sleep(Duration::from_millis(10)).await;
    kill(victim);
    victim.state().had_rot = true;
    let story = Story {
        client,
        leader,
        victim,
        behind,
    };
    story.zero_the_last_write();
    let report = check_directory(&story.victims_disk(), directory(), &mut |_| {}).unwrap();
    assert_eq!(report.findings[0].kind, FindingKind::UncertainEnd);

    restart(victim).await;
    assert_everywhere("key", "new").await;
    assert_ne!(victim.view().status.raft_id, raft_id);
}

#[simulated]
async fn nodes_that_are_all_uncertain_need_no_operator() {
    start("").await;
    let client = connect().await;
    put(&client, "new").await;
    assert_everywhere("key", "new").await;
    let members = cluster().members();
    for member in &members {
        kill(member);
        let disk: Arc<dyn Disk> = Arc::new(member.state().disk.clone());
        let journal = member.data_file().unwrap().path().with_file_name("journal");
        let found = survey(&disk, &journal, &mut |_, _, _| {}).unwrap();
        let segment = found.segments.last().unwrap();
        // As if each had begun a further write, which has overwritten its end block.
        let end = found.end.0 % segment.bytes;
        member.state().disk.flip_bit(&segment.file, end, 0);
    }
    restart(members[0]).await;
    restart(members[1]).await;
    sleep(LONG).await;
    assert!(cluster().leader().is_none());

    restart(members[2]).await;
    assert_everywhere("key", "new").await;
    assert!(
        members
            .iter()
            .all(|one| one.state().accepted_losses.is_empty())
    );
    close().await;
}

#[simulated]
async fn a_power_cut_between_writes_needs_only_a_majority() {
    let story = Story::begin().await;
    story.victim.cut_power(Duration::ZERO);
    story.restart_without_the_leader().await;
    assert_eq!(get_from(story.behind, "key").await.unwrap(), "new");
}
