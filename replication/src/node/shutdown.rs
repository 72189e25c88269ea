//! Stops a node.
//!
//! Shutdown proceeds in this order:
//! 1. Admission stops, and transactions in flight get a short time to finish.
//! 2. If requested, leadership is transferred, while the log can still be served.
//! 3. The merger stops, then the consensus. Waiting clients get *unknown* or *not committed*.
//! 4. The engine writes a final checkpoint and closes. Nothing is appended after that checkpoint.

use std::time::Duration;

use super::{Node, NodeKind};
use crate::consensus::{Leadership, StopCause};
use crate::election::transfer;
use crate::error::NodeError;

/// How long shutdown waits for admitted transactions.
const DRAIN: Duration = Duration::from_secs(2);

/// The reason for an orderly stop.
const SHUT_DOWN: &str = "shut down";

impl Node {
    /// Stops the merger, the consensus and the engine, in that order. With `hand_over`, it transfers
    /// leadership first.
    ///
    /// # Errors
    /// If the final checkpoint fails. The node is stopped regardless.
    #[calamus_proto::compiled_once]
    pub async fn shutdown(&self, hand_over: bool) -> Result<(), NodeError> {
        let member = match &self.inner.kind {
            NodeKind::Member(member) => member,
            NodeKind::Replica(replica) => {
                replica.upstream.stop().await;
                return self.close_engine(()).await;
            }
        };
        self.resign(hand_over).await;
        member.merger.stop().await;
        member
            .core
            .shutdown_with_cause(StopCause::ShutDown, SHUT_DOWN)
            .await;
        // A stopped node must not appear to lead. The leadership task publishes `Stopped` without
        // delay.
        let mut leadership = self.leadership();
        let _ = leadership
            .wait_for(|shown| matches!(shown, Leadership::Stopped { .. }))
            .await;
        let mut tasks = std::mem::take(&mut *member.tasks.lock());
        tasks.shutdown().await;
        self.close_engine(member.seeding.end()).await?;
        if let Some(group) = &self.inner.config.reach.group {
            group.record_closing(self.engine());
        }
        Ok(())
    }

    /// The first steps of [`Self::shutdown`]: stops admitting transactions, gives those in flight a
    /// short time, and transfers leadership if `hand_over` is set. The node still serves reads, and
    /// forwards to the next leader.
    pub async fn resign(&self, hand_over: bool) {
        let Some(member) = self.member() else {
            return;
        };
        member.merger.freeze(true);
        let drained = tokio::time::timeout(DRAIN, member.merger.drained()).await;
        if drained.is_err() {
            tracing::warn!("transactions are in flight without an outcome");
        }
        if hand_over {
            transfer::hand_over(&member.core).await;
        }
    }

    /// Makes a member admit no more transactions and leave the consensus, without waiting for its
    /// disk. [`Self::shutdown`] must still follow. It does nothing on a replica.
    pub fn halt(&self) {
        let Some(member) = self.member() else {
            return;
        };
        member.merger.freeze(true);
        let stop = &member.core.stop;
        stop.set_with_cause(StopCause::ShutDown, SHUT_DOWN);
    }

    /// Drops the files of `partial_seed`, writes the final checkpoint, and closes the engine.
    async fn close_engine(&self, partial_seed: impl Send + 'static) -> Result<(), NodeError> {
        let engine = self.engine().clone();
        let closing = tokio::task::spawn_blocking(move || {
            drop(partial_seed);
            let result = engine.checkpoint();
            engine.close();
            result
        });
        closing
            .await
            .map_err(|panic| NodeError::Stopped(panic.to_string()))??;
        Ok(())
    }
}
