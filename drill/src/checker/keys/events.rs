//! The starts and ends of the unplaced operations, in time order, as a doubly linked list (Lowe
//! 2017). Removing and restoring an operation take constant time.
//!
//! A removed node keeps its links. They are valid again only if operations are restored in reverse
//! order of removal.

use super::entry::Entry;
use crate::history::Moment;

/// The content of a list node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// This entry begins.
    Begin(u32),
    /// This definite entry ends.
    End(u32),
}

/// The list. The first and the last node are sentinels.
#[derive(Debug)]
pub(super) struct EventList {
    events: Vec<Event>,
    next: Vec<u32>,
    previous: Vec<u32>,
    /// The nodes of each entry: beginning and, if it is definite, end.
    nodes: Vec<(u32, Option<u32>)>,
}

impl EventList {
    pub(super) fn new(entries: &[Entry]) -> EventList {
        let mut moments: Vec<(Moment, Event)> = Vec::with_capacity(2 * entries.len());
        for (number, entry) in (0u32..).zip(entries) {
            moments.push((entry.invoked, Event::Begin(number)));
            if let Some(ended) = entry.ended {
                moments.push((ended, Event::End(number)));
            }
        }
        moments.sort_by_key(|(moment, _)| *moment);
        let count = u32::try_from(moments.len() + 2)
            .expect("a history in memory has fewer than 2^31 operations");
        let mut nodes = vec![(0, None); entries.len()];
        for (node, (_, event)) in (1u32..).zip(&moments) {
            match *event {
                Event::Begin(entry) => nodes[entry as usize].0 = node,
                Event::End(entry) => nodes[entry as usize].1 = Some(node),
            }
        }
        EventList {
            events: moments.into_iter().map(|(_, event)| event).collect(),
            next: (0..count).map(|node| (node + 1).min(count - 1)).collect(),
            previous: (0..count).map(|node| node.saturating_sub(1)).collect(),
            nodes,
        }
    }

    /// The first node that is in the list.
    pub(super) fn first(&self) -> u32 {
        self.next[0]
    }

    /// The node after this one.
    pub(super) fn after(&self, node: u32) -> u32 {
        self.next[node as usize]
    }

    /// The event at a node, or `None` at the end of the list.
    pub(super) fn event(&self, node: u32) -> Option<Event> {
        self.events.get(node as usize - 1).copied()
    }

    /// Removes an entry. Its start node keeps its links, so an iteration can continue from there.
    pub(super) fn take_out(&mut self, entry: u32) {
        let (begin, end) = self.nodes[entry as usize];
        // Unlink the end first. If it directly follows the start, the start's link must skip it.
        if let Some(end) = end {
            self.unlink(end);
        }
        self.unlink(begin);
    }

    /// Restores the most recently removed entry.
    pub(super) fn put_back(&mut self, entry: u32) {
        let (begin, end) = self.nodes[entry as usize];
        self.link(begin);
        if let Some(end) = end {
            self.link(end);
        }
    }

    fn unlink(&mut self, node: u32) {
        let before = self.previous[node as usize];
        let after = self.next[node as usize];
        self.next[before as usize] = after;
        self.previous[after as usize] = before;
    }

    fn link(&mut self, node: u32) {
        let before = self.previous[node as usize];
        let after = self.next[node as usize];
        self.next[before as usize] = node;
        self.previous[after as usize] = node;
    }
}
