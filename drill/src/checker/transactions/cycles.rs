//! Finds a short dependency cycle and classifies it.

use std::collections::{HashMap, HashSet, VecDeque};

use super::anomaly::{Anomaly, CycleEdge, CycleKind};
use super::components::components;
use super::facts::Facts;
use super::graph::{Edge, Graph, Node, kinds};

/// The number of start nodes or edges to try in a component. The shortest cycle found is reported.
const STARTS: usize = 64;

/// The edge masks, in search order. A cycle with fewer kinds of edge is more severe and easier to
/// understand.
const LEVELS: [(u8, CycleKind); 3] = [
    (kinds::WRITE_WRITE, CycleKind::Writes),
    (
        kinds::WRITE_WRITE | kinds::WRITE_READ,
        CycleKind::Information,
    ),
    (
        kinds::WRITE_WRITE | kinds::WRITE_READ | kinds::READ_WRITE,
        CycleKind::AntiDependencies,
    ),
];

/// Returns a cycle of the most severe class, if the graph has any cycle.
pub(super) fn find(facts: &Facts<'_>, graph: &Graph) -> Option<Anomaly> {
    if components(graph, kinds::ALL).is_empty() {
        return None;
    }
    for real_time in [false, true] {
        for (level, kind) in LEVELS {
            let mut allowed = level | kinds::UNSEEN;
            if real_time {
                allowed |= kinds::REAL_TIME;
            }
            let components = components(graph, allowed);
            let Some(smallest) = components.into_iter().min_by_key(Vec::len) else {
                continue;
            };
            let members: HashSet<Node> = smallest.iter().copied().collect();
            let search = CycleSearch {
                graph,
                members,
                allowed,
            };
            let (cycle, kind) = match kind {
                CycleKind::AntiDependencies => search.cycle_with_few_anti_dependencies(),
                kind => (search.short_cycle(), kind),
            };
            return Some(Anomaly::Cycle {
                kind,
                real_time,
                edges: describe(facts, graph, &cycle),
            });
        }
    }
    panic!("the last level allows all edges, so it must find the component")
}

/// Reduces a cycle to its transactions. A path through an end node becomes one dependency, and so
/// does a run of real-time edges.
fn describe(facts: &Facts<'_>, graph: &Graph, cycle: &[Edge]) -> Vec<CycleEdge> {
    let before = |place: usize| cycle[(place + cycle.len() - 1) % cycle.len()];
    let continues_run = |place: usize| {
        cycle[place].kind == kinds::REAL_TIME && before(place).kind == kinds::REAL_TIME
    };
    let kept = (0..cycle.len())
        .filter(|place| graph.is_transaction(cycle[*place].from) && !continues_run(*place));
    let describe = |edge: Edge| CycleEdge {
        from: facts.transaction(edge.from),
        dependency: edge.dependency(),
    };
    kept.map(|place| describe(cycle[place])).collect()
}

/// A search for cycles within a component.
struct CycleSearch<'a> {
    graph: &'a Graph,
    members: HashSet<Node>,
    allowed: u8,
}

impl CycleSearch<'_> {
    /// Finds a short cycle of allowed edges.
    fn short_cycle(&self) -> Vec<Edge> {
        let mut starts: Vec<Node> = self.members.iter().copied().collect();
        starts.sort_unstable();
        let cycles = starts
            .into_iter()
            .take(STARTS)
            .filter_map(|start| self.path(start, start, self.allowed));
        cycles
            .min_by_key(Vec::len)
            .expect("each node of a component is on a cycle")
    }

    /// A cycle with one anti-dependency, if one is found, else one with several.
    fn cycle_with_few_anti_dependencies(&self) -> (Vec<Edge>, CycleKind) {
        let anti = |edge: &&Edge| edge.kind == kinds::READ_WRITE;
        let within =
            |edge: &&Edge| self.members.contains(&edge.from) && self.members.contains(&edge.to);
        let closed = |edge: &Edge| {
            let back = self.path(edge.to, edge.from, self.allowed & !kinds::READ_WRITE)?;
            Some([&[*edge], &back[..]].concat())
        };
        let cycles = self
            .graph
            .edges()
            .iter()
            .filter(anti)
            .filter(within)
            .take(STARTS)
            .filter_map(closed);
        if let Some(cycle) = cycles.min_by_key(Vec::len) {
            return (cycle, CycleKind::OneAntiDependency);
        }
        let cycle = self.short_cycle();
        let kind = match cycle.iter().filter(anti).count() {
            1 => CycleKind::OneAntiDependency,
            _ => CycleKind::AntiDependencies,
        };
        (cycle, kind)
    }

    /// Finds the shortest non-empty path by breadth-first search.
    fn path(&self, from: Node, to: Node, allowed: u8) -> Option<Vec<Edge>> {
        let mut reached_by: HashMap<Node, Edge> = HashMap::new();
        let mut queue = VecDeque::from([from]);
        while let Some(node) = queue.pop_front() {
            for edge in self.graph.from(node) {
                let usable = edge.kind & allowed != 0 && self.members.contains(&edge.to);
                if !usable || reached_by.contains_key(&edge.to) {
                    continue;
                }
                reached_by.insert(edge.to, *edge);
                if edge.to == to {
                    return Some(path_back(&reached_by, from, to));
                }
                queue.push_back(edge.to);
            }
        }
        None
    }
}

fn path_back(reached_by: &HashMap<Node, Edge>, from: Node, to: Node) -> Vec<Edge> {
    let mut path = vec![reached_by[&to]];
    while path[path.len() - 1].from != from {
        path.push(reached_by[&path[path.len() - 1].from]);
    }
    path.reverse();
    path
}
