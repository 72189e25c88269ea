//! Polls the nodes and turns changes into events.
//!
//! An address does not identify a node: another `dev` may use the same ports and names. A response
//! therefore counts only if it comes from a child, or carries the cluster id that the children have
//! reported. In the second case the node was started by hand. `dev` never signals or freezes any
//! other process.

use std::time::Duration;

use calamus_proto::v1::{NodeStatus, Role};
use futures::future::join_all;
use serde::Serialize;

use super::child::Children;
use super::event::Event;
use super::layout::Layout;
use crate::credentials::user_peers;
use crate::table::role_word;

/// A node that takes longer to respond counts as silent.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1000);

/// The last observed state of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NodeView {
    /// n1, n2, ...
    pub name: String,
    /// HOST:PORT.
    pub address: String,
    /// The node's role, or "down" or "silent" if it does not respond.
    pub role: String,
    /// 0 until the node first responds.
    pub process_id: u64,
    /// Whether the process was started by hand, and so is not a child.
    #[serde(skip)]
    by_hand: bool,
}

/// The last observed state of the cluster.
pub struct Monitor {
    layout: Layout,
    nodes: Vec<NodeView>,
    /// Known once the children have reported it.
    cluster_id: Option<String>,
    /// The name and term of the last announced leader.
    leader: Option<(String, u64)>,
    /// The number of consecutive polls without a leader.
    leaderless: u32,
}

/// A missing leader is announced only after this many polls, because every election takes a moment.
const LEADERLESS_POLLS: u32 = 4;

/// The result of one status request.
pub enum NodeProbe {
    /// The node responded.
    Status(Box<NodeStatus>),
    /// Nothing listens on the address.
    Down,
    /// The request timed out.
    Silent,
    /// A process outside this cluster responded.
    Stranger,
}

impl NodeProbe {
    pub fn status(&self) -> Option<&NodeStatus> {
        if let NodeProbe::Status(status) = self {
            Some(status)
        } else {
            None
        }
    }
}

impl Monitor {
    pub fn new(layout: Layout) -> Monitor {
        let nodes = layout.all();
        let nodes = nodes.map(|node| NodeView {
            name: node.name.clone(),
            address: node.address.clone(),
            role: "down".to_owned(),
            process_id: 0,
            by_hand: false,
        });
        Monitor {
            nodes: nodes.collect(),
            layout,
            cluster_id: None,
            leader: None,
            leaderless: 0,
        }
    }

    /// The nodes, and then the replicas.
    pub fn nodes(&self) -> &[NodeView] {
        &self.nodes
    }

    /// Remembers the cluster id that the children have reported.
    pub fn learn_cluster(&mut self, probes: &[NodeProbe]) {
        self.cluster_id = probes
            .iter()
            .find_map(NodeProbe::status)
            .map(|status| status.cluster_id.clone());
    }

    /// Requests the status of every node.
    pub async fn probe(&self, children: &Children) -> Vec<NodeProbe> {
        join_all(self.layout.all().map(|node| async {
            match user_peers()
                .status(&node.address, false, STATUS_TIMEOUT)
                .await
            {
                Ok(probe) => match probe.node {
                    Some(status) if self.is_ours(&status, &node.name, children) => {
                        NodeProbe::Status(Box::new(status))
                    }
                    Some(_) => NodeProbe::Stranger,
                    None => NodeProbe::Silent,
                },
                Err(error) if error.code() == tonic::Code::DeadlineExceeded => NodeProbe::Silent,
                Err(_) => NodeProbe::Down,
            }
        }))
        .await
    }

    fn is_ours(&self, status: &NodeStatus, name: &str, children: &Children) -> bool {
        let child = children
            .running
            .get(name)
            .is_some_and(|child| u64::from(child.id()) == status.process_id);
        let of_cluster = self
            .cluster_id
            .as_ref()
            .is_some_and(|ours| *ours == status.cluster_id);
        status.name == name && (child || of_cluster)
    }

    /// Probes all nodes and returns the changes since the last call.
    pub async fn poll(&mut self, children: &Children) -> Vec<Event> {
        let probes = self.probe(children).await;
        let mut events = Vec::new();
        for (seen, probe) in self.nodes.iter_mut().zip(&probes) {
            let was_silent = seen.role == "silent";
            match probe {
                NodeProbe::Status(status) => {
                    if seen.process_id != status.process_id && seen.process_id != 0 {
                        events.push(Event::Back {
                            name: seen.name.clone(),
                            process_id: status.process_id,
                        });
                    } else if was_silent {
                        events.push(Event::Answers {
                            name: seen.name.clone(),
                        });
                    }
                    seen.process_id = status.process_id;
                    seen.by_hand = !children.running.contains_key(&seen.name);
                    let role = if self.layout.is_replica(&seen.name) {
                        "replica"
                    } else {
                        role_word(status.role())
                    };
                    seen.role = role.to_owned();
                }
                NodeProbe::Down | NodeProbe::Stranger => {
                    // `Children` reports the exit of a child, together with its exit status.
                    if seen.by_hand && seen.role != "down" {
                        let again = self.layout.restart_command(&seen.name);
                        events.push(Event::Gone {
                            name: seen.name.clone(),
                            again,
                        });
                    }
                    seen.role = "down".to_owned();
                }
                NodeProbe::Silent => {
                    if !was_silent {
                        events.push(Event::Silent {
                            name: seen.name.clone(),
                        });
                    }
                    seen.role = "silent".to_owned();
                }
            }
        }
        events.extend(self.leader_event(&probes));
        events
    }

    /// The leader with the highest term counts. A partitioned leader may not know yet that it was
    /// replaced.
    fn leader_event(&mut self, probes: &[NodeProbe]) -> Option<Event> {
        let leaders = probes
            .iter()
            .filter_map(NodeProbe::status)
            .filter(|status| status.role() == Role::Leader);
        let Some(newest) = leaders.max_by_key(|status| status.term) else {
            self.leaderless += 1;
            if self.leaderless != LEADERLESS_POLLS {
                return None;
            }
            self.leader = None;
            return Some(Event::NoLeader);
        };

        self.leaderless = 0;
        let leader = Some((newest.name.clone(), newest.term));
        if self.leader == leader {
            return None;
        }
        self.leader = leader;
        Some(Event::Leader {
            name: newest.name.clone(),
            term: newest.term,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probe(name: &str, role: Role, term: u64) -> NodeProbe {
        NodeProbe::Status(Box::new(NodeStatus {
            name: name.to_owned(),
            role: role.into(),
            term,
            ..Default::default()
        }))
    }

    #[test]
    fn a_leader_of_an_older_term_does_not_count_and_a_short_gap_is_not_announced() {
        let mut monitor = Monitor::new(Layout {
            dir: "x".into(),
            nodes: Vec::new(),
            replicas: Vec::new(),
            has_etcd: false,
        });
        let leader = |name: &str, term| {
            Some(Event::Leader {
                name: name.to_owned(),
                term,
            })
        };
        assert_eq!(
            monitor.leader_event(&[probe("a", Role::Leader, 1), probe("b", Role::Follower, 1)]),
            leader("a", 1)
        );
        assert_eq!(
            monitor.leader_event(&[probe("a", Role::Leader, 1), probe("b", Role::Leader, 2)]),
            leader("b", 2)
        );
        for _ in 1..LEADERLESS_POLLS {
            assert_eq!(
                monitor.leader_event(&[probe("a", Role::Candidate, 2), NodeProbe::Down]),
                None
            );
        }
        assert_eq!(
            monitor.leader_event(&[NodeProbe::Down, NodeProbe::Silent]),
            Some(Event::NoLeader)
        );
        assert_eq!(monitor.leader_event(&[NodeProbe::Down]), None);
        assert_eq!(
            monitor.leader_event(&[probe("b", Role::Leader, 2)]),
            leader("b", 2)
        );
    }
}
