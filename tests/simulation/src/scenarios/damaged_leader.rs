//! A leader cannot send a damaged frame to its voters, and cannot reach the nodes that have a copy.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::Disk;
use calamus_engine::journal::survey;
use calamus_kernel::simulated;
use calamus_proto::v1::cluster_client::ClusterClient;
use calamus_proto::v1::{StatusRequest, TransferRequest};
use tokio::time::Instant;

use super::{
    assert_everywhere, channel_to, close, get_from, kill, leader, peers_of, put, restart,
    set_isolated, start_with, until,
};
use crate::cluster::Member;
use crate::kernel;
use crate::load::connect;
use crate::plan::Plan;
use crate::trace::logged;

/// The pause after a first attempt to step aside, the next survey, and an election.
const REPLACEMENT: Duration = Duration::from_secs(6);
/// The distance from the start of a frame to a byte of its payload.
const PAYLOAD_OFFSET: u64 = 76;

/// The segment of the member's last frame, and the frame's offset in it.
fn last_frame_of(member: &Member) -> (PathBuf, u64) {
    let disk: Arc<dyn Disk> = Arc::new(member.state().disk.clone());
    let data = member.data_file().unwrap();
    let journal = data.path().with_file_name("journal");
    let mut last_position = 0;
    let found = survey(&disk, &journal, &mut |_, position, _| {
        last_position = position.0;
    });
    let found = found.unwrap();
    let segment = found.segments.last().unwrap();
    (segment.file.clone(), last_position % segment.bytes)
}

async fn term_of(member: &Member) -> u64 {
    let mut client = ClusterClient::new(channel_to(member));
    let answer = client.status(StatusRequest::default()).await.unwrap();
    answer.into_inner().node.unwrap().term
}

fn cut_link(one: &Member, other: &Member) {
    kernel::call(|kernel| {
        kernel.link(one.machine, other.machine).cuts = 1;
        kernel.link(other.machine, one.machine).cuts = 1;
    });
}

#[simulated]
async fn a_leader_with_a_damaged_frame_makes_way_for_a_holder_that_it_cannot_reach() {
    // These nodes lack the layer of tickets, so the frame that is damaged below is the client's.
    let plan = Plan {
        voters: 5,
        upgrades_layers: true,
        ..Plan::calm()
    };
    start_with(plan, "").await;
    let client = connect().await;
    put(&client, "old").await;
    assert_everywhere("key", "old").await;
    let damaged = leader().await;
    let [holder, absent, behind, also_behind] = peers_of(damaged)[..] else {
        unreachable!("there are five voters");
    };

    kill(behind);
    kill(also_behind);
    put(&client, "damaged").await;
    let (segment, offset) = last_frame_of(damaged);
    put(&client, "new").await;
    kill(holder);
    kill(absent);

    // The restart empties the journal's cache.
    kill(damaged);
    restart(damaged).await;
    damaged.state().had_rot = true;
    let disk = damaged.state().disk.clone();
    disk.flip_bit(&segment, offset + PAYLOAD_OFFSET, 0);

    // Only the longer log can win. Its voters cannot take over, so a transfer would only cost a term.
    restart(behind).await;
    restart(also_behind).await;
    let meets_damage = async || logged(&damaged.name, "does not match its checksum").pop();
    until("the new leader meets the damage", meets_damage).await;
    let term = term_of(damaged).await;
    let resumes = async || logged(&damaged.name, "this leader resumes").pop();
    until("the leader has stepped aside in vain", resumes).await;
    assert_eq!(term_of(damaged).await, term);
    assert!(!logged(&damaged.name, "cannot send a damaged frame").is_empty());
    assert!(logged(&damaged.name, "MTU").is_empty());

    let request = TransferRequest {
        to: behind.name.clone(),
    };
    let mut admin = ClusterClient::new(channel_to(damaged));
    // While the leader steps aside, the refusal says that its follower does not answer.
    until("a refusal names the damage", async || {
        let refusal = admin.transfer(request.clone()).await.unwrap_err();
        refusal.message().contains("is damaged").then_some(())
    })
    .await;

    cut_link(damaged, holder);
    restart(holder).await;
    let began = Instant::now();
    let value = until("a quorum reads", async || {
        get_from(behind, "key").await.ok()
    })
    .await;
    assert!(began.elapsed() < REPLACEMENT, "{:?}", began.elapsed());
    assert_eq!(value, "new");
    assert!(term_of(holder).await > term, "the leader has stayed");

    set_isolated(damaged, false);
    restart(absent).await;
    put(&client, "newest").await;
    assert_everywhere("key", "newest").await;
    assert!(!damaged.state().has_set_aside, "it was refilled");
    close().await;
}
