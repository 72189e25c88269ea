//! Notes an event for each change of the node's state.

use std::collections::BTreeMap;
use std::sync::Arc;

use calamus_engine::replica::{EngineStatus, SpaceLevel};
use calamus_host::database::Database;
use calamus_host::database::events::{Events, Kind};
use calamus_proto::v1::Member;
use calamus_replication::Leadership;

/// A fault becomes an event after this many samples. Every start and election has shorter ones.
const LASTING_SAMPLES: u32 = 3;

/// The background task that notes the leaders. Samples would miss a short term.
pub async fn note_leaders(database: Arc<Database>) -> ! {
    let own_name = database.node.engine().identity().name;
    let mut leadership = database.node.leadership();
    let mut noted_term = None;
    loop {
        let state = leadership.borrow_and_update().clone();
        let leader = match state {
            Leadership::Leading { term } => Some((own_name.clone(), term)),
            Leadership::Following { leader, .. } => leader.map(|leader| (leader.name, leader.term)),
            Leadership::Stopped { why } => {
                let text = format!("{own_name} stopped: {why}");
                database.events.note_trouble(Kind::Node, &text);
                break;
            }
        };
        if let Some((name, term)) = leader
            && !name.is_empty()
            && Some(term) > noted_term
        {
            let text = format!("{name} leads in term {}", term.0);
            database.events.note(Kind::Election, &text);
            noted_term = Some(term);
        }
        if leadership.changed().await.is_err() {
            break;
        }
    }
    std::future::pending().await
}

/// The part of a node's state whose changes are events.
#[derive(Clone, Default)]
pub struct State {
    members: Vec<Member>,
    /// On the leader: whether each other member answers, by name.
    answers: BTreeMap<String, bool>,
    not_ready: Option<String>,
    space: SpaceLevel,
    damage_found: u64,
    damage_repaired: u64,
}

impl State {
    pub fn of(database: &Database, engine: &EngineStatus) -> State {
        let mut answers = BTreeMap::new();
        if database.node.leads() {
            for peer in database.node.peer_lags() {
                answers.insert(peer.name, peer.answers);
            }
        }
        let not_ready = database.not_ready.lock().clone();
        State {
            members: database.node.members(),
            answers,
            not_ready,
            space: engine.space.level,
            damage_found: engine.damage.found,
            damage_repaired: engine.damage.repaired,
        }
    }
}

/// Compares each state with the previous one.
pub struct Changes {
    name: String,
    events: Events,
    previous: State,
    unready: Fault,
    silences: BTreeMap<String, Fault>,
}

impl Changes {
    /// Notes the start of the node `name`.
    pub fn begin(name: String, events: Events) -> Changes {
        let version = env!("CARGO_PKG_VERSION");
        let text = format!("{name} started, with version {version}");
        events.note(Kind::Node, &text);
        Changes {
            name,
            events,
            previous: State::default(),
            unready: Fault::default(),
            silences: BTreeMap::new(),
        }
    }

    pub fn note(&mut self, state: State) {
        self.note_members(&state.members);
        self.note_contact(&state.answers);
        self.note_readiness(state.not_ready.as_deref());
        self.note_space(state.space);
        self.note_damage(&state);
        self.previous = state;
    }

    fn note_members(&self, members: &[Member]) {
        let before = &self.previous.members;
        // A node knows no members while it starts or joins.
        if before.is_empty() || members.is_empty() {
            return;
        }
        let note = |text: String| self.events.note(Kind::Membership, &text);
        for old in before {
            if !members.iter().any(|new| new.raft_id == old.raft_id) {
                note(format!("{} was removed", old.name));
            }
        }
        for new in members {
            let name = &new.name;
            let old = before.iter().find(|old| old.raft_id == new.raft_id);
            if old.is_none() {
                note(format!("{name} was added"));
            }
            if old.is_some_and(|old| old.address != new.address) {
                note(format!("{name} moved to {}", new.address));
            }
            let was_voter = old.is_some_and(|old| old.voter);
            if new.voter && !was_voter {
                note(format!("{name} became a voter"));
            }
            if was_voter && !new.voter {
                note(format!("{name} no longer votes"));
            }
        }
    }

    fn note_contact(&mut self, answers: &BTreeMap<String, bool>) {
        self.silences.retain(|peer, _| answers.contains_key(peer));
        for (peer, does_answer) in answers {
            let silence = self.silences.entry(peer.clone()).or_default();
            match silence.observe(!does_answer) {
                Some(Edge::Began) => {
                    let text = format!("{peer} does not answer the leader");
                    self.events.note_trouble(Kind::Contact, &text);
                }
                Some(Edge::Ended) => {
                    let text = format!("{peer} answers the leader again");
                    self.events.note(Kind::Contact, &text);
                }
                None => {}
            }
        }
    }

    fn note_readiness(&mut self, not_ready: Option<&str>) {
        let name = &self.name;
        match self.unready.observe(not_ready.is_some()) {
            Some(Edge::Began) => {
                let text = format!("{name} is not ready: {}", not_ready.unwrap_or_default());
                self.events.note_trouble(Kind::Node, &text);
            }
            Some(Edge::Ended) => self.events.note(Kind::Node, &format!("{name} is ready")),
            None => {}
        }
    }

    fn note_space(&self, level: SpaceLevel) {
        if level == self.previous.space {
            return;
        }
        let name = &self.name;
        if level == SpaceLevel::Normal {
            let text = format!("{name} has enough disk space again");
            self.events.note(Kind::Space, &text);
        } else {
            let text = format!("{name} is short of disk space: {}", level.words());
            self.events.note_trouble(Kind::Space, &text);
        }
    }

    fn note_damage(&self, state: &State) {
        let name = &self.name;
        let before = &self.previous;
        if state.damage_found > before.damage_found {
            let parts = damaged_parts(state.damage_found - before.damage_found);
            let text = format!("{name} found {parts} in its files");
            self.events.note_trouble(Kind::Damage, &text);
        }
        if state.damage_repaired > before.damage_repaired {
            let parts = damaged_parts(state.damage_repaired - before.damage_repaired);
            let text = format!("{name} repaired {parts}");
            self.events.note(Kind::Damage, &text);
        }
    }
}

fn damaged_parts(count: u64) -> String {
    if count == 1 {
        return "1 damaged part".to_owned();
    }
    format!("{count} damaged parts")
}

/// Counts the consecutive samples that show a fault.
#[derive(Default)]
struct Fault(u32);

enum Edge {
    Began,
    Ended,
}

impl Fault {
    fn observe(&mut self, is_present: bool) -> Option<Edge> {
        if is_present {
            self.0 = self.0.saturating_add(1);
            return (self.0 == LASTING_SAMPLES).then_some(Edge::Began);
        }
        let samples = std::mem::take(&mut self.0);
        (samples >= LASTING_SAMPLES).then_some(Edge::Ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The events after the start. Troubles begin with `!`.
    fn events_of(states: impl IntoIterator<Item = State>) -> Vec<String> {
        let events = Events::default();
        let mut changes = Changes::begin("n1".to_owned(), events.clone());
        for state in states {
            changes.note(state);
        }
        let mut texts = Vec::new();
        for event in &events.list()[1..] {
            let mark = if event.trouble { "!" } else { "" };
            texts.push(format!("{mark}{}", event.text));
        }
        texts
    }

    #[test]
    fn damage_and_a_full_disk_are_noted_once() {
        let bad = State {
            space: SpaceLevel::Full,
            damage_found: 2,
            ..State::default()
        };
        let better = State {
            damage_found: 2,
            damage_repaired: 1,
            ..State::default()
        };
        let expected = [
            "!n1 is short of disk space: full",
            "!n1 found 2 damaged parts in its files",
            "n1 has enough disk space again",
            "n1 repaired 1 damaged part",
        ];
        assert_eq!(events_of([bad.clone(), bad, better]), expected);
    }

    #[test]
    fn only_a_lasting_silence_is_noted() {
        let state = |does_answer| State {
            answers: [("n2".to_owned(), does_answer)].into(),
            ..State::default()
        };
        assert!(events_of([false, false, true, false].map(state)).is_empty());
        let lasting = [false, false, false, false, true, true].map(state);
        let expected = [
            "!n2 does not answer the leader",
            "n2 answers the leader again",
        ];
        assert_eq!(events_of(lasting), expected);
    }

    #[test]
    fn a_replacement_with_the_same_name_is_a_new_member() {
        let state = |(raft_id, voter)| State {
            members: vec![Member {
                name: "n2".to_owned(),
                raft_id,
                voter,
                ..Member::default()
            }],
            ..State::default()
        };
        let states = [(2, true), (7, false), (7, true)].map(state);
        let expected = ["n2 was removed", "n2 was added", "n2 became a voter"];
        assert_eq!(events_of(states), expected);
    }
}
