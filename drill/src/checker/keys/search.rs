//! Searches for a valid order of the operations on one key. The parent module explains the pruning
//! rules.

use std::collections::HashSet;
use std::time::Instant;

use super::entry::{Entry, KeyState};
use super::events::{Event, EventList};
use super::placed::Placed;

/// The overhead of a cache key in bytes: its slot in the table and the allocator's header.
const CACHE_OVERHEAD_BYTES: usize = 48;
/// The number of states between two checks of the deadline.
const STATES_PER_CLOCK_CHECK: u64 = 1024;
/// How many of the last placed operations are kept for an explanation.
const LAST_PLACED: usize = 8;

/// How a search ended.
#[derive(Debug)]
pub(super) enum SearchResult {
    /// A valid order exists.
    Order,
    /// No valid order exists. This is the furthest point that the search reached.
    None(Blocked),
    /// The deadline passed.
    TimeIsUp,
    /// The cache of visited states exceeded its limit.
    MemoryIsFull,
}

/// A point where the search was blocked.
#[derive(Clone, Debug)]
pub(super) struct Blocked {
    /// The node of the end that could not be passed.
    node: u32,
    /// The entry that ends there.
    pub(super) entry: u32,
    pub(super) state: KeyState,
    /// How many operations were placed, and the last of them.
    pub(super) placed: usize,
    pub(super) last_placed: Vec<u32>,
    /// The open operations.
    pub(super) open: Vec<u32>,
}

/// One level of the search stack.
struct Level {
    /// The length of `order` before this level placed its operations.
    order_from: usize,
    state: KeyState,
    /// The remaining candidates. The last one is tried next.
    untried: Vec<u32>,
}

pub(super) struct Search<'a> {
    entries: &'a [Entry],
    events: EventList,
    placed: Placed,
    /// The placed operations, in order.
    order: Vec<u32>,
    tried: HashSet<Box<[u64]>>,
    tried_bytes: usize,
    memory_bytes: usize,
    deadline: Option<Instant>,
    states: u64,
    furthest: Option<Blocked>,
}

impl<'a> Search<'a> {
    /// Prepares a search. `entries` must be in invocation order.
    pub(super) fn new(
        entries: &'a [Entry],
        memory_bytes: usize,
        deadline: Option<Instant>,
    ) -> Search<'a> {
        Search {
            entries,
            events: EventList::new(entries),
            placed: Placed::none(entries),
            order: Vec::new(),
            tried: HashSet::new(),
            tried_bytes: 0,
            memory_bytes,
            deadline,
            states: 0,
            furthest: None,
        }
    }

    /// Searches until it has a result or reaches a limit.
    pub(super) fn run(mut self) -> SearchResult {
        let mut levels = vec![self.enter(None, None)];
        while let Some(level) = levels.last_mut() {
            if self.placed.missing() == 0 {
                return SearchResult::Order;
            }
            if self.tried_bytes > self.memory_bytes {
                return SearchResult::MemoryIsFull;
            }
            self.states += 1;
            if self.states.is_multiple_of(STATES_PER_CLOCK_CHECK)
                && let Some(deadline) = self.deadline
                && Instant::now() > deadline
            {
                return SearchResult::TimeIsUp;
            }
            let state = level.state;
            if let Some(entry) = level.untried.pop() {
                let level = self.enter(Some(entry), state);
                levels.push(level);
            } else {
                let order_from = level.order_from;
                self.backtrack(order_from);
                levels.pop();
            }
        }
        SearchResult::None(
            self.furthest
                .expect("a search that found no order was blocked somewhere"),
        )
    }

    /// Places an entry and all read-only operations that become legal, then lists the next
    /// candidates.
    fn enter(&mut self, entry: Option<u32>, before: KeyState) -> Level {
        let order_from = self.order.len();
        let mut state = before;
        if let Some(entry) = entry {
            state = self.entries[entry as usize]
                .effect
                .after(before)
                .expect("a candidate is legal");
            self.place(entry);
        }
        let (open, blocked) = self.place_read_only(state);
        if let Some((node, entry)) = blocked {
            self.note_blocked(node, entry, state, &open);
        }
        let is_new = self.remember(state);
        let untried = if is_new {
            self.candidates(&open, state)
        } else {
            Vec::new()
        };
        Level {
            order_from,
            state,
            untried,
        }
    }

    /// Places every open, legal, read-only entry. Returns the entries that remain open, and the
    /// first end after them.
    fn place_read_only(&mut self, state: KeyState) -> (Vec<u32>, Option<(u32, u32)>) {
        let mut open = Vec::new();
        let mut node = self.events.first();
        // One pass is enough: the state does not change, so an illegal entry stays illegal.
        while let Some(event) = self.events.event(node) {
            match event {
                Event::End(entry) => return (open, Some((node, entry))),
                Event::Begin(number) => {
                    let entry = &self.entries[number as usize];
                    let legal = entry.effect.after(state).is_some();
                    if legal && entry.ended.is_some() && entry.effect.never_changes() {
                        self.place(number);
                    } else {
                        open.push(number);
                    }
                }
            }
            node = self.events.after(node);
        }
        (open, None)
    }

    /// The entries to try next, in reverse order of preference.
    fn candidates(&self, open: &[u32], state: KeyState) -> Vec<u32> {
        let entry = |number: &u32| &self.entries[*number as usize];
        let needed = |by: u32, state: KeyState| {
            let depends_on_it =
                |other: &Entry| other.effect.reads_state() && other.effect.after(state).is_some();
            open.iter()
                .any(|number| *number != by && depends_on_it(entry(number)))
        };
        let worth_trying = |number: &&u32| match entry(number).effect.after(state) {
            Some(after) if entry(number).ended.is_none() => {
                after != state && needed(**number, after)
            }
            after => after.is_some(),
        };
        let mut candidates: Vec<u32> = open.iter().filter(worth_trying).copied().collect();
        // Unknown operations have no end. They sort to the front and are tried last.
        candidates.sort_by_key(|number| {
            std::cmp::Reverse(entry(number).ended.map_or((1, None), |end| (0, Some(end))))
        });
        candidates
    }

    /// Caches the placed set with this state. Returns `false` if the search has been here before.
    fn remember(&mut self, state: KeyState) -> bool {
        let key = self.placed.key(state);
        let bytes = CACHE_OVERHEAD_BYTES + size_of_val(&*key);
        let new = self.tried.insert(key);
        if new {
            self.tried_bytes += bytes;
        }
        new
    }

    fn note_blocked(&mut self, node: u32, entry: u32, state: KeyState, open: &[u32]) {
        if let Some(furthest) = &self.furthest
            && furthest.node >= node
        {
            return;
        }
        let last_placed = self.order[self.order.len().saturating_sub(LAST_PLACED)..].to_vec();
        let placed = self.order.len();
        self.furthest = Some(Blocked {
            node,
            entry,
            state,
            placed,
            last_placed,
            open: open.to_vec(),
        });
    }

    fn place(&mut self, entry: u32) {
        self.events.take_out(entry);
        self.placed.insert(entry);
        self.order.push(entry);
    }

    fn backtrack(&mut self, from: usize) {
        while self.order.len() > from {
            let entry = self.order.pop().expect("there are more than `from`");
            self.placed.remove(entry);
            self.events.put_back(entry);
        }
    }
}
