//! Calm scenarios: no node fails, so the cluster should keep its leader.
//!
//! Each puts the cluster under one [`Condition`] for a given time, and counts the elections by the
//! rise of the term. So a failed election counts too.

use std::fmt;
use std::time::{Duration, Instant};

use calamus_harness::process::{load_average, processor_time};
use calamus_harness::proxy::Fault;
use calamus_harness::{Node, Result};
use serde::Serialize;

use super::QUIET;
use super::spinners::Spinners;
use crate::timeline::Timeline;

/// How much longer a slow sync takes, in milliseconds.
pub(crate) const SLOW_SYNC_MS: u64 = 400;
/// The delay between two far nodes in each direction, and its largest deviation.
const FAR: (Duration, Duration) = (Duration::from_millis(80), Duration::from_millis(20));

/// What a cluster endures in a calm scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    BusyMachine,
    SlowSyncs,
    FarNodes,
    Idle,
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Condition::BusyMachine => f.write_str("other threads keep all processors busy"),
            Condition::SlowSyncs => write!(f, "every sync takes {SLOW_SYNC_MS} ms longer"),
            Condition::FarNodes => write!(f, "the nodes are {} ms apart", FAR.0.as_millis()),
            Condition::Idle => f.write_str("the clients pause"),
        }
    }
}

/// The fault of each link between far nodes.
pub(crate) fn far_link() -> Fault {
    Fault::delay(FAR.0, FAR.1)
}

/// What a calm scenario has measured.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Calm {
    /// How long the condition lasted, in milliseconds.
    pub lasted_ms: u64,
    /// How far the term rose, from the start of the condition until the cluster had recovered.
    pub elections: u64,
    /// The writes that were acknowledged while the condition lasted.
    pub acknowledged: u64,
    /// The processor time of the busiest node, in percent of one core.
    pub core_percent: f64,
    /// The machine's one-minute load average at the end of the condition.
    pub load_average: f64,
}

impl fmt::Display for Calm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "in {} s: elections {}, acknowledged writes {}, busiest node {:.1} % of a core, load \
             average {:.1}",
            self.lasted_ms / 1000,
            self.elections,
            self.acknowledged,
            self.core_percent,
            self.load_average
        )
    }
}

impl Calm {
    /// Lets `time` pass, and measures all but the elections. For [`Condition::BusyMachine`] it also
    /// loads the machine. The caller sets up any other condition.
    pub(crate) async fn measure(
        condition: Condition,
        time: Duration,
        nodes: &[Node],
        timeline: &Timeline,
    ) -> Result<Calm> {
        let _spinners = match condition {
            Condition::BusyMachine => Some(Spinners::start()?),
            _ => None,
        };
        if condition == Condition::Idle {
            // The last calls must not count.
            tokio::time::sleep(QUIET).await;
        }

        let began = Instant::now();
        let began_us = timeline.now_us();
        let before = processor_times(nodes)?;
        tokio::time::sleep(time).await;
        let after = processor_times(nodes)?;
        let lasted = began.elapsed();

        let used = std::iter::zip(before, after).map(|(before, after)| after - before);
        let busiest = used.max().unwrap_or_default();
        Ok(Calm {
            lasted_ms: u64::try_from(lasted.as_millis()).unwrap_or(u64::MAX),
            elections: 0,
            acknowledged: timeline.so_far(began_us).writes,
            core_percent: 100.0 * busiest.div_duration_f64(lasted),
            load_average: load_average()?,
        })
    }
}

fn processor_times(nodes: &[Node]) -> Result<Vec<Duration>> {
    let of_node = |node: &Node| Ok(processor_time(node.running()?.id())?);
    nodes.iter().map(of_node).collect()
}
