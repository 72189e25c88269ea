//! The names of release 0.1.0 for items that have moved or were renamed.

use calamus_harness::Result;
#[deprecated(note = "use `calamus_harness`")]
pub use calamus_harness::{ports, process, proxy};

use crate::scenario::Stage;

#[deprecated(note = "use `calamus_harness`")]
pub mod scratch {
    pub use calamus_harness::{Cluster as Scratch, DiskFault as DiskTrouble, Node, Plan, compare};
}

#[deprecated(note = "use `calamus_harness`")]
pub mod trouble {
    pub use calamus_harness::Error as Trouble;
}

#[doc(hidden)]
impl Stage {
    #[deprecated(note = "use `wait_for_write`")]
    pub async fn writes_go_on(&mut self, since_us: u64) -> Result<()> {
        self.wait_for_write(since_us).await
    }

    #[deprecated(note = "use `wait_for_new_write`")]
    pub async fn holds_and_writes_go_on(&mut self) -> Result<()> {
        self.wait_for_new_write().await
    }

    #[deprecated(note = "use `wait_for_recovery`")]
    pub async fn whole(&mut self, since_us: u64) -> Result<()> {
        self.wait_for_recovery(since_us).await
    }

    #[deprecated(note = "use `leader_and_term`")]
    pub async fn office(&mut self) -> Result<(usize, u64)> {
        self.leader_and_term().await
    }

    #[deprecated(note = "use `check_same_leader`")]
    pub async fn same_office(&mut self, before: (usize, u64), after: &str) -> Result<()> {
        self.check_same_leader(before, after).await
    }
}

#[cfg(test)]
mod tests {
    use calamus_harness::{Cluster, Plan};

    use crate::scenario::{RunningCluster, run_running};

    /// Compiles only while callers can spawn these futures.
    fn _futures_are_send(plan: Plan, running: RunningCluster) {
        tokio::spawn(async {
            let mut cluster = Cluster::start(plan).await?;
            cluster.admitted(0).await?;
            cluster.joined(0).await?;
            cluster.kill_all().await?;
            cluster.settle().await?;
            cluster.scan(0, "").await?;
            cluster.end().await?;
            run_running(running, &|_| ()).await?;
            crate::rival::kill_leaders(1, 1, 1, None).await
        });
    }
}
