//! The result of a scenario.

use std::fmt;

use serde::Serialize;

use crate::timeline::{Gap, Recorded};

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "judgement", content = "why", rename_all = "snake_case")]
pub enum Judgement {
    /// The check passed.
    Good,
    /// The check failed, for this reason.
    Bad(String),
    /// The check ran out of time or memory. This never counts as good.
    Undecided(String),
    /// The check did not run, for this reason.
    Skipped(String),
}

impl Judgement {
    /// Whether the check passed.
    pub fn is_good(&self) -> bool {
        *self == Judgement::Good
    }

    /// The label for tables.
    pub fn word(&self) -> &'static str {
        match self {
            Judgement::Good => "yes",
            Judgement::Bad(_) => "NO",
            Judgement::Undecided(_) => "undecided",
            Judgement::Skipped(_) => "not checked",
        }
    }
}

/// The verdict on one scenario.
#[derive(Clone, Debug, Serialize)]
pub struct Verdict {
    /// The scenario's name.
    pub scenario: String,
    /// The seed of all random choices.
    pub seed: u64,
    /// The number of injected faults.
    pub faults: usize,
    /// Writes that were acknowledged.
    pub acknowledged: u64,
    /// Writes that certainly had no effect.
    pub refused: u64,
    /// Writes with an unknown outcome.
    pub unknown: u64,
    /// Successful reads.
    pub reads: u64,
    /// Acknowledged writes that are missing at the end. Must be 0.
    pub lost: u64,
    /// Writes that were applied more than once. Must be 0.
    pub doubled: u64,
    /// Writes that were applied although they were reported as not committed. Must be 0.
    pub risen: u64,
    /// Whether the calls on single keys are linearizable.
    pub registers: Judgement,
    /// Whether the multi-key transactions are strictly serializable.
    pub transactions: Judgement,
    /// The longest time without an acknowledged write, per fault.
    pub write_gap: Gap,
    /// The longest time without a successful read, per fault.
    pub read_gap: Gap,
    /// The time until every node voted and had caught up again, per fault.
    pub redundancy: Gap,
    /// Whether the replicas' data files are identical.
    pub identical: Judgement,
    /// Other failures, such as a node that exited by itself.
    pub findings: Vec<String>,
    /// Remarks that do not affect the verdict.
    pub notes: Vec<String>,
    /// The duration of the scenario.
    pub took_ms: u64,
}

impl Verdict {
    /// Whether every check passed.
    pub fn is_good(&self) -> bool {
        self.complaints().is_empty() && self.linearizable().is_good()
    }

    /// The combined result of the two history checks.
    pub fn linearizable(&self) -> &Judgement {
        if self.registers.is_good() {
            &self.transactions
        } else {
            &self.registers
        }
    }

    /// Describes each failed check.
    pub fn complaints(&self) -> Vec<String> {
        let mut all = self.findings.clone();
        for (what, count) in [
            ("lost", self.lost),
            ("doubled", self.doubled),
            ("applied but reported as not committed", self.risen),
        ] {
            if count > 0 {
                all.push(format!("{count} writes are {what}"));
            }
        }
        if self.acknowledged == 0 {
            all.push("no write was acknowledged, so the drill proves nothing".to_owned());
        }
        if self.reads == 0 {
            all.push("no read succeeded, so the histories prove nothing".to_owned());
        }
        for (what, judgement) in [
            ("the history of single keys", &self.registers),
            ("the history of transactions", &self.transactions),
            ("the comparison of the replicas", &self.identical),
        ] {
            match judgement {
                Judgement::Bad(why) => all.push(format!("{what}: {why}")),
                Judgement::Undecided(why) => all.push(format!("{what} is undecided: {why}")),
                Judgement::Good | Judgement::Skipped(_) => {}
            }
        }
        all
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = if self.is_good() { "good" } else { "BAD" };
        write!(
            f,
            "{}: {word}; {} acknowledged, {} lost",
            self.scenario, self.acknowledged, self.lost
        )?;
        write!(
            f,
            ", {} doubled, linearizable: {}",
            self.doubled,
            self.linearizable().word()
        )
    }
}

/// A completed scenario.
#[derive(Clone, Debug, Serialize)]
pub struct Run {
    /// The scenario's description.
    pub about: String,
    /// The result.
    pub verdict: Verdict,
    /// The recorded events.
    pub timeline: Recorded,
}
