//! What has happened on a node since its start. The console's history shows it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use calamus_proto::v1::HistoryEvent;
pub use calamus_proto::v1::history_event::Kind;
use parking_lot::Mutex;

/// The limit is for each kind, and apart for troubles. So frequent backups displace neither an
/// election nor a failed backup.
const MAX_ALIKE: usize = 100;
/// A text may quote an error of any length.
const MAX_TEXT_CHARS: usize = 400;

/// A bounded list of events, in memory. Clones share it.
///
/// Every user who may see the status sees the texts, so they must not hold users' data.
#[derive(Clone, Default)]
pub struct Events(Arc<Mutex<VecDeque<Event>>>);

struct Event {
    at: Instant,
    kind: Kind,
    text: String,
    is_trouble: bool,
}

impl Events {
    /// Records an ordinary event.
    pub fn note(&self, kind: Kind, text: &str) {
        self.add(kind, text, false);
    }

    /// Records that something went wrong.
    pub fn note_trouble(&self, kind: Kind, text: &str) {
        self.add(kind, text, true);
    }

    fn add(&self, kind: Kind, text: &str, is_trouble: bool) {
        let mut events = self.0.lock();
        let is_alike = |event: &Event| event.kind == kind && event.is_trouble == is_trouble;
        let alike = events.iter().filter(|event| is_alike(event)).count();
        if alike >= MAX_ALIKE
            && let Some(oldest) = events.iter().position(is_alike)
        {
            events.remove(oldest);
        }
        events.push_back(Event {
            at: Instant::now(),
            kind,
            text: text.chars().take(MAX_TEXT_CHARS).collect(),
            is_trouble,
        });
    }

    /// The events with their present ages, oldest first.
    pub fn list(&self) -> Vec<HistoryEvent> {
        self.0.lock().iter().map(Event::to_message).collect()
    }
}

impl Event {
    fn to_message(&self) -> HistoryEvent {
        let mut message = HistoryEvent::default();
        message.age_ms = self.at.elapsed().as_millis() as u64;
        message.kind = self.kind.into();
        message.text.clone_from(&self.text);
        message.trouble = self.is_trouble;
        message
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_events_displace_only_their_like() {
        let events = Events::default();
        events.note(Kind::Election, "elected");
        events.note_trouble(Kind::Backup, &"é".repeat(1000));
        for number in 0..MAX_ALIKE + 5 {
            events.note(Kind::Backup, &number.to_string());
        }
        let list = events.list();
        assert_eq!(list.len(), MAX_ALIKE + 2);
        assert_eq!(list[0].text, "elected");
        assert_eq!(list[1].text, "é".repeat(MAX_TEXT_CHARS));
        assert_eq!(list[2].text, "5");
    }
}
