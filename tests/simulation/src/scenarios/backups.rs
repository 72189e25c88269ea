//! Backups of a leader that is cut off, and whose last entries will never commit.

use std::time::Duration;

use calamus_client::Txn;
use calamus_kernel::simulated;
use calamus_proto::v1::backup_client::BackupClient;
use calamus_proto::v1::backup_event::Event;
use calamus_proto::v1::backup_stream_chunk::Chunk;
use calamus_proto::v1::{BackupStreamRequest, Position, RunBackupRequest, RunKind};
use tokio::time::{sleep, timeout};

use super::{LIMIT, TREE, channel_to, close, leader, set_isolated, start_with, until};
use crate::cluster::{Member, cluster};
use crate::load;
use crate::plan::Plan;

/// A backup first waits for a quorum for 3 s, and a continuous one then archives every 100 ms.
const FOLLOW_TIME: Duration = Duration::from_secs(4);

/// The index of the last entry that the run has saved, within `limit`.
async fn back_up(node: &Member, kind: RunKind, limit: Duration) -> Option<u64> {
    let request = RunBackupRequest {
        target: "cold".to_owned(),
        kind: kind.into(),
        bytes_per_second: 0,
        every_ms: 100,
    };
    let mut end: Option<Position> = None;
    let run = async {
        let mut client = BackupClient::new(channel_to(node));
        let mut events = client.run(request).await.unwrap().into_inner();
        while let Some(message) = events.message().await.unwrap() {
            match message.event {
                Some(Event::Done(done)) => end = done.backup.and_then(|it| it.end).or(end),
                Some(Event::Saved(saved)) => end = saved.position,
                _ => {}
            }
        }
    };
    let has_ended = timeout(limit, run).await.is_ok();
    assert_eq!(has_ended, kind != RunKind::Follow);
    end.map(|end| end.index)
}

/// The index of the last frame that the stream has sent within a second.
async fn stream(node: &Member, from_index: Option<u64>, follow: bool) -> Option<u64> {
    let request = BackupStreamRequest {
        from_index,
        follow,
        bytes_per_second: 0,
    };
    let mut last = None;
    let receive = async {
        let mut client = BackupClient::new(channel_to(node));
        let mut chunks = client.stream(request).await.unwrap().into_inner();
        while let Some(message) = chunks.message().await.unwrap() {
            if let Some(Chunk::Frames(sent)) = message.chunk {
                last = Some(sent.first_index + sent.frames.len() as u64 - 1);
            }
        }
    };
    let _ = timeout(Duration::from_secs(1), receive).await;
    last
}

#[simulated]
async fn no_kind_of_backup_has_an_entry_that_the_next_leader_discards() {
    let targets = concat!(env!("CARGO_MANIFEST_DIR"), "/schedules/on-request.toml");
    let plan = Plan {
        schedule: Some(targets),
        ..Plan::calm()
    };
    start_with(plan, "").await;
    let former = leader().await;
    let client = load::connect().await;
    // A full backup of this size keeps its chain short.
    let mut value = vec![0_u8; 20_000];
    rand::fill(value.as_mut_slice());
    client.tree(TREE).put("large", value).await.unwrap();
    back_up(former, RunKind::Full, LIMIT).await;
    client.tree(TREE).put("key", "committed").await.unwrap();

    set_isolated(former, true);
    let put = Txn::new().put(TREE, "key", "discarded");
    let _ = timeout(Duration::from_millis(250), Box::pin(client.txn(put))).await;
    let status = former.view().status;
    let committed = status.applied.map(|applied| applied.index);
    assert!(status.durable.map(|durable| durable.index) > committed);

    for (from_index, follow) in [(None, false), (committed, false), (committed, true)] {
        assert_eq!(stream(former, from_index, follow).await, committed);
    }
    for kind in [RunKind::Incremental, RunKind::Full] {
        assert_eq!(back_up(former, kind, LIMIT).await, committed, "{kind:?}");
    }
    assert_eq!(back_up(former, RunKind::Follow, FOLLOW_TIME).await, None);

    // The next leader continues the same chain.
    let next = until("another node leads", async || {
        cluster().leader().filter(|next| next.name != former.name)
    })
    .await;
    set_isolated(former, false);
    client.tree(TREE).put("key", "later").await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert!(back_up(next, RunKind::Incremental, LIMIT).await > committed);
    close().await;
}
