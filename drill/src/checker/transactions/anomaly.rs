//! The anomalies that a history of transactions can show. Names such as G1a are Adya's.

use std::fmt;

use crate::history::{Element, Key, Operation, TransactionCall};

type Evidence = Box<Operation<TransactionCall>>;

/// A history of transactions that is not strictly serializable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{anomaly}")]
pub struct TransactionViolation {
    /// The first anomaly found.
    pub anomaly: Anomaly,
}

/// An anomaly, with the transactions that prove it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Anomaly {
    /// A list shows an element that was never appended to this key.
    #[error("{} was read from {key} but never appended:\n    {reader}\n", .element.0)]
    NeverAppended {
        key: Key,
        element: Element,
        reader: Evidence,
    },
    /// A list shows an append of a failed transaction (G1a).
    #[error("{} was read from {key} although its transaction failed (G1a):\n    {writer}\n    \
             {reader}\n", .element.0)]
    FailedAppendSeen {
        key: Key,
        element: Element,
        writer: Evidence,
        reader: Evidence,
    },
    /// A list shows one append twice.
    #[error("{} was appended to {key} once but appears twice:\n    {reader}\n", .element.0)]
    DoubledAppend {
        key: Key,
        element: Element,
        reader: Evidence,
    },
    /// A list shows a transaction's appends to this key only in part, or out of order (G1b).
    #[error(
        "a transaction's appends to {key} appear in part or out of order (G1b):\n    \
         {writer}\n    {reader}\n"
    )]
    TornAppends {
        key: Key,
        writer: Evidence,
        reader: Evidence,
    },
    /// A transaction does not see its own appends at the end of the list, or two of its reads see
    /// different states.
    #[error(
        "a transaction's reads of {key} do not show one state followed by its own appends:\n    \
         {transaction}\n"
    )]
    NotOneState { key: Key, transaction: Evidence },
    /// Neither of two lists is a prefix of the other.
    #[error("neither of two lists of {key} is a prefix of the other:\n    {one}\n    {other}\n")]
    DifferentOrders {
        key: Key,
        one: Evidence,
        other: Evidence,
    },
    /// An acknowledged append is in no list, although a list was read after the acknowledgement.
    #[error("a later read lacks the acknowledged append of {} to {key}:\n    {writer}\n    \
             {reader}\n", .element.0)]
    LostAppend {
        key: Key,
        element: Element,
        writer: Evidence,
        reader: Evidence,
    },
    /// Each transaction must precede the next, and the last must precede the first.
    #[error(fmt = fmt_cycle)]
    Cycle {
        kind: CycleKind,
        real_time: bool,
        edges: Vec<CycleEdge>,
    },
    /// Two writing transactions have the same txn id.
    #[error("two writing transactions have the same txn id:\n    {one}\n    {other}\n")]
    SameTxnId { one: Evidence, other: Evidence },
    /// The txn ids of two transactions contradict their dependency.
    #[error(
        "txn ids contradict the order:\n    {before}\n    {after}\nThe first comes first because \
         {dependency}.\n"
    )]
    TxnIdsAgainstOrder {
        before: Evidence,
        after: Evidence,
        dependency: Dependency,
    },
}

/// The class of a cycle, by its edges other than real time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CycleKind {
    /// Only write-write edges (G0): dirty writes.
    Writes,
    /// Write-write and write-read edges (G1c): circular information flow.
    Information,
    /// Exactly one read-write edge (G-single): read skew or a lost update.
    OneAntiDependency,
    /// Several read-write edges (G2): write skew.
    AntiDependencies,
}

/// Why a transaction comes before another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dependency {
    /// The first appended to this key before the second did.
    WriteWrite(Key),
    /// The second read the first's append to this key.
    WriteRead(Key),
    /// The first read this key and did not see the second's append.
    ReadWrite(Key),
    /// The first ended before the second began.
    RealTime,
}

/// One edge of a cycle. It leads to the transaction of the next edge, and the last edge leads back
/// to the first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CycleEdge {
    /// The transaction.
    pub from: Evidence,
    /// Why it comes before the next one.
    pub dependency: Dependency,
}

impl fmt::Display for CycleKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CycleKind::Writes => "G0, writes in different orders",
            CycleKind::Information => "G1c, circular information flow",
            CycleKind::OneAntiDependency => "G-single, read skew",
            CycleKind::AntiDependencies => "G2, write skew",
        })
    }
}

impl fmt::Display for Dependency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Dependency::WriteWrite(key) => {
                write!(f, "it appended to {key} before the next one did")
            }
            Dependency::WriteRead(key) => write!(f, "the next one read what it appended to {key}"),
            Dependency::ReadWrite(key) => {
                write!(f, "it read {key} without what the next one appended")
            }
            Dependency::RealTime => write!(f, "it had ended when the next one began"),
        }
    }
}

fn fmt_cycle(
    kind: &CycleKind,
    real_time: &bool,
    edges: &[CycleEdge],
    f: &mut fmt::Formatter<'_>,
) -> fmt::Result {
    let real_time = if *real_time {
        ", against real time"
    } else {
        ""
    };
    writeln!(
        f,
        "each of these transactions must come before the next, and the last before the first \
         ({kind}{real_time}):"
    )?;
    for (number, edge) in (1..).zip(edges) {
        writeln!(f, "    {number}. {}\n       {}", edge.from, edge.dependency)?;
    }
    Ok(())
}
