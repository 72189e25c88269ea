//! Faults of whole sites. The healing of the other faults does not end them.

use std::time::Duration;

use rand::seq::SliceRandom;
use tokio::time::sleep;

use super::Nodes;
use crate::cluster::{CLIENTS, Member};
use crate::kernel::{self, MachineId};
use crate::plan::time_between;
use crate::trace;

/// Links that are cut until this is dropped.
pub struct Partition(Vec<(MachineId, MachineId)>);

fn names(site: Nodes) -> Vec<&'static String> {
    site.iter().map(|node| &node.name).collect()
}

impl Partition {
    pub fn between(one: Nodes, other: Nodes) -> Partition {
        trace::note(format_args!(
            "FAULT the site {:?} loses {:?}",
            names(one),
            names(other)
        ));
        Partition::cut(one, other.iter().map(|node| node.machine))
    }

    /// The operator is among the clients.
    pub fn from_clients(site: Nodes) -> Partition {
        trace::note(format_args!(
            "FAULT the site {:?} loses the clients",
            names(site)
        ));
        Partition::cut(site, [CLIENTS])
    }

    fn cut(site: Nodes, others: impl IntoIterator<Item = MachineId>) -> Partition {
        let mut links = Vec::new();
        for far in others {
            for near in site {
                links.extend([(near.machine, far), (far, near.machine)]);
            }
        }
        for &(from, to) in &links {
            kernel::call(|kernel| kernel.link(from, to).cuts += 1);
        }
        Partition(links)
    }
}

impl Drop for Partition {
    fn drop(&mut self) {
        trace::note("END of a site's partition");
        for &(from, to) in &self.0 {
            kernel::call(|kernel| kernel.link(from, to).cuts -= 1);
        }
    }
}

/// Cuts the power of all nodes at once, until [`power_on`].
pub fn power_off(site: Nodes) {
    trace::note(format_args!(
        "FAULT the site {:?} loses its power",
        names(site)
    ));
    trace::count("power cuts of a site", 1);
    for node in site {
        node.state().serves = false;
        node.cut_power(Duration::ZERO);
    }
}

/// Starts the nodes that have no power, one at a time.
pub async fn power_on(site: Nodes) {
    let mut nodes: Vec<&Member> = site.iter().filter(|node| !node.state().serves).collect();
    nodes.shuffle(&mut rand::rng());
    for node in nodes {
        sleep(time_between(100.0, 1500.0)).await;
        trace::note(format_args!("END of the power cut of {}", node.name));
        node.state().serves = true;
    }
}
