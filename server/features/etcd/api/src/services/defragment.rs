//! The work of `etcdctl defrag`.
//!
//! Each write compacts the data file a little, so a database without writes would keep its free
//! pages. All members have the same pages, so the leader moves them for all, in ordinary frames.
//! Writes continue between those.

use tonic::{Code, Status};

use crate::front::Etcd;
use crate::layer::{Command, Reply};

/// The first pass may have begun earlier, so only the second visits every page.
const PASSES: u32 = 2;

impl Etcd {
    /// Returns when the compacted history is removed, and this member's data file has shrunk.
    pub(super) async fn return_free_space(&self) -> Result<(), Status> {
        let is_limited = self.node().quota_bytes().is_some();
        // etcd needs no quorum for this call, so scripts run it on a member that is alone, too.
        if !is_limited && (self.node().is_replica() || !self.node().has_live_leader()) {
            return Ok(());
        }
        self.free_compacted_history().await?;
        self.move_pages_down().await?;
        self.catch_up().await?;

        let engine = self.node().engine().clone();
        match tokio::task::spawn_blocking(move || engine.checkpoint()).await {
            Ok(Err(error)) if !error.is_no_space() => Err(Status::internal(error.to_string())),
            // A later checkpoint cuts the file.
            _ => Ok(()),
        }
    }

    async fn free_compacted_history(&self) -> Result<(), Status> {
        let mut state = Etcd::snapshot(self, false).await?.state;
        if state.shortage.is_some() && self.send_if_known(Command::Reclaim(())).await?.is_some() {
            state = Etcd::snapshot(self, false).await?.state;
        }
        self.wait_for_sweep(state.oldest()).await
    }

    async fn move_pages_down(&self) -> Result<(), Status> {
        let mut last_count = None;
        let mut passes = 0;
        while passes < PASSES {
            let reply = self.send_if_known(Command::Shrink(())).await?;
            let Some(count) = reply.and_then(|reply| reply.shrink_passes) else {
                break;
            };
            // A new leader has another count, which may be lower.
            if last_count.is_some_and(|last| last != count) {
                passes += 1;
            }
            last_count = Some(count);
        }
        Ok(())
    }

    /// Returns `None` if the leader runs an older release, which does not know the command.
    async fn send_if_known(&self, command: Command) -> Result<Option<Reply>, Status> {
        match self.send(&command.into()).await {
            Ok(reply) => Ok(Some(reply)),
            Err(status) if status.code() == Code::InvalidArgument => Ok(None),
            Err(status) => Err(status),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;
    use crate::rig::{Rig, delete_prefix, put};

    #[tokio::test]
    async fn an_idle_file_shrinks_and_the_revision_stays() {
        let rig = Rig::start(Options::default(), true).await;
        rig.run(async {
            for group in 0..40 {
                let deleted: Vec<_> = (0..19).map(|key| format!("old/{group}/{key}")).collect();
                rig.call(put(&deleted, 6000)).await.unwrap();
                let kept = format!("kept/{group}");
                rig.call(put(&[kept], 6000)).await.unwrap();
            }
            let full_bytes = rig.etcd.sizes().total_bytes;
            rig.call(delete_prefix("old/")).await.unwrap();
            let revision = rig.call(put(&["last"], 1)).await.unwrap();
            rig.call(Command::Compact(revision)).await.unwrap();

            rig.etcd.return_free_space().await.unwrap();

            let left_bytes = rig.etcd.sizes().total_bytes;
            assert!(left_bytes < full_bytes / 8, "{left_bytes} of {full_bytes}");
            assert_eq!(rig.call(put(&["next"], 1)).await.unwrap(), revision + 1);
        })
        .await;
    }
}
