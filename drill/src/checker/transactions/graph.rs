//! The dependency graph of a history.

use super::anomaly::Dependency;
use super::facts::{Facts, TransactionNumber};
use super::versions::{KeyVersions, Versions};
use crate::history::{Key, Moment, Outcome};

/// A node's index. The transactions come first, followed by the end node of each key.
pub(super) type Node = u32;

/// An unseen writer that also read the longest list needs a direct edge to every other unseen
/// writer. Only this many get such edges, because two of them already form a cycle.
const DIRECT_UNSEEN: usize = 2;

/// Kinds of edges, as bits.
pub(super) mod kinds {
    pub(in super::super) const WRITE_WRITE: u8 = 1;
    pub(in super::super) const WRITE_READ: u8 = 2;
    pub(in super::super) const READ_WRITE: u8 = 4;
    pub(in super::super) const REAL_TIME: u8 = 8;
    /// From an end node to an unseen writer. It continues the dependency that leads into the end
    /// node.
    pub(in super::super) const UNSEEN: u8 = 16;
    pub(in super::super) const ALL: u8 = 31;
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Edge {
    pub(super) from: Node,
    pub(super) to: Node,
    /// One of `kinds`.
    pub(super) kind: u8,
    /// The key that causes the dependency. Unused for real time.
    pub(super) key: Key,
}

/// The dependencies between committed transactions.
#[derive(Debug)]
pub(super) struct Graph {
    /// The number of transaction nodes.
    transactions: u32,
    /// The offset of each node's first edge in `edges`, followed by the total.
    begin: Vec<u32>,
    edges: Vec<Edge>,
}

impl Graph {
    pub(super) fn of(facts: &Facts<'_>, versions: &Versions) -> Graph {
        let transactions = u32::try_from(facts.operations.len())
            .expect("fewer than 2^32 transactions are in memory");
        let mut edges = Vec::new();
        for (node, key) in (transactions..).zip(&versions.keys) {
            add_versions(&mut edges, key);
            add_unseen(&mut edges, key, node);
        }
        add_real_time(&mut edges, facts, &versions.committed);
        let nodes = transactions
            + u32::try_from(versions.keys.len()).expect("fewer than 2^32 keys are in memory");
        Graph::from_edges(transactions, nodes, edges)
    }

    /// Builds a graph, dropping self-loops. The first `transactions` nodes are transactions.
    pub(super) fn from_edges(transactions: u32, nodes: u32, mut edges: Vec<Edge>) -> Graph {
        edges.retain(|edge| edge.from != edge.to);
        edges.sort_by_key(|edge| edge.from);
        let nodes = nodes as usize;
        let mut begin = vec![0u32; nodes + 1];
        for edge in &edges {
            begin[edge.from as usize + 1] += 1;
        }
        for node in 0..nodes {
            begin[node + 1] += begin[node];
        }
        Graph {
            transactions,
            begin,
            edges,
        }
    }

    /// The number of nodes.
    pub(super) fn nodes(&self) -> u32 {
        u32::try_from(self.begin.len() - 1).expect("nodes are numbered by 32 bits")
    }

    /// Whether a node is a transaction.
    pub(super) fn is_transaction(&self, node: Node) -> bool {
        node < self.transactions
    }

    /// A node's outgoing edges.
    pub(super) fn from(&self, node: Node) -> &[Edge] {
        &self.edges[self.begin[node as usize] as usize..self.begin[node as usize + 1] as usize]
    }

    /// All edges.
    pub(super) fn edges(&self) -> &[Edge] {
        &self.edges
    }
}

impl Edge {
    /// The dependency that this edge represents.
    ///
    /// # Panics
    /// If the edge leaves an end node, and so is only part of a dependency.
    pub(super) fn dependency(&self) -> Dependency {
        match self.kind {
            kinds::WRITE_WRITE => Dependency::WriteWrite(self.key),
            kinds::WRITE_READ => Dependency::WriteRead(self.key),
            kinds::READ_WRITE => Dependency::ReadWrite(self.key),
            kinds::REAL_TIME => Dependency::RealTime,
            kind => panic!("an edge of kind {kind} is only part of a dependency"),
        }
    }
}

/// Adds the edges that follow from the elements of the longest list.
fn add_versions(edges: &mut Vec<Edge>, of_key: &KeyVersions) {
    let key = of_key.key;
    for pair in of_key.writers.windows(2) {
        edges.push(Edge {
            from: pair[0],
            to: pair[1],
            kind: kinds::WRITE_WRITE,
            key,
        });
    }
    for (reader, length) in &of_key.reads {
        if let Some(last) = length.checked_sub(1) {
            edges.push(Edge {
                from: of_key.writers[last],
                to: *reader,
                kind: kinds::WRITE_READ,
                key,
            });
        }
        // If the reader wrote the next element itself, write-write edges already order the later
        // writers after it.
        if let Some(next) = of_key.writers.get(*length) {
            edges.push(Edge {
                from: *reader,
                to: *next,
                kind: kinds::READ_WRITE,
                key,
            });
        }
    }
}

/// Adds the edges to unseen writers. An edge into the end node precedes all of them, so it must not
/// start at one of them.
fn add_unseen(edges: &mut Vec<Edge>, of_key: &KeyVersions, node: Node) {
    let key = of_key.key;
    let unseen = &of_key.unseen;
    if unseen.is_empty() {
        return;
    }
    edges.extend(unseen.iter().map(|to| Edge {
        from: node,
        to: *to,
        kind: kinds::UNSEEN,
        key,
    }));
    if let Some(last) = of_key.writers.last() {
        assert!(
            !unseen.contains(last),
            "a list shows all that a transaction appended, or nothing"
        );
        edges.push(Edge {
            from: *last,
            to: node,
            kind: kinds::WRITE_WRITE,
            key,
        });
    }
    let end = of_key.writers.len();
    let at_end = of_key
        .reads
        .iter()
        .filter(|(_, length)| *length == end)
        .map(|(reader, _)| *reader);
    let (among_them, others): (Vec<TransactionNumber>, Vec<_>) =
        at_end.partition(|reader| unseen.contains(reader));
    edges.extend(others.iter().map(|from| Edge {
        from: *from,
        to: node,
        kind: kinds::READ_WRITE,
        key,
    }));
    for from in among_them.iter().take(DIRECT_UNSEEN) {
        edges.extend(unseen.iter().map(|to| Edge {
            from: *from,
            to: *to,
            kind: kinds::READ_WRITE,
            key,
        }));
    }
}

/// Adds the real-time edges, except those implied by transitivity.
///
/// `last` holds the ended transactions that precede no other ended transaction. They were
/// concurrent, so there is at most one per client.
fn add_real_time(edges: &mut Vec<Edge>, facts: &Facts<'_>, committed: &[bool]) {
    let mut last: Vec<(Moment, TransactionNumber)> = Vec::new();
    for (moment, number, is_end) in moments(facts, committed) {
        let invoked = facts.operations[number as usize].invoked;
        if is_end {
            last.retain(|(ended, _)| *ended > invoked);
            last.push((moment, number));
        } else {
            // A real-time edge belongs to no key.
            let edge = |from| Edge {
                from,
                to: number,
                kind: kinds::REAL_TIME,
                key: Key(0),
            };
            edges.extend(last.iter().map(|(_, from)| edge(*from)));
        }
    }
}

/// The starts and ends of committed transactions in time order, as (moment, transaction, is end). A
/// transaction with an unknown outcome has no end.
pub(super) fn moments(
    facts: &Facts<'_>,
    committed: &[bool],
) -> Vec<(Moment, TransactionNumber, bool)> {
    let mut moments = Vec::with_capacity(2 * facts.operations.len());
    for (number, operation) in (0u32..).zip(facts.operations) {
        if committed[number as usize] {
            moments.push((operation.invoked, number, false));
            if let (Outcome::Ok(_), Some(ended)) = (&operation.outcome, operation.ended) {
                moments.push((ended, number, true));
            }
        }
    }
    moments.sort_by_key(|(moment, ..)| *moment);
    moments
}
