//! Describes a violation of linearizability.

use std::fmt;

use super::entry::{Effect, Entry, KeyState};
use super::search::Blocked;
use crate::history::{Key, KeyAction, KeyCall, Operation, Outcome, Value};

/// The maximum number of writers in a description.
const SHOWN_WRITERS: usize = 4;

/// A key whose history is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyViolation {
    /// The key.
    pub key: Key,
    /// The operation that cannot be placed. The shortest invalid prefix of the history ends with
    /// it.
    pub culprit: Operation<KeyCall>,
    /// The number of operations that the search had placed when it got furthest.
    pub placed: usize,
    /// The last of them, in that order.
    pub last_placed: Vec<Operation<KeyCall>>,
    /// The value of the key after them.
    pub value: Option<Value>,
    /// The operations that could have come next.
    pub stuck: Vec<Stuck>,
    /// All operations that tried to write the value which the culprit saw.
    pub writers: Vec<Operation<KeyCall>>,
    /// Whether the culprit saw a value. If not, `writers` has no meaning.
    saw_a_value: bool,
}

/// An operation that was in flight at the point where the search failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stuck {
    /// The operation.
    pub operation: Operation<KeyCall>,
    /// Whether its response is legal at this point. If so, placing it makes the rest of the history
    /// impossible.
    pub right_here: bool,
}

impl KeyViolation {
    pub(super) fn new(
        key: Key,
        operations: &[Operation<KeyCall>],
        entries: &[Entry],
        blocked: &Blocked,
    ) -> KeyViolation {
        let operation = |number: &u32| operations[entries[*number as usize].source].clone();
        let culprit = &entries[blocked.entry as usize];
        let stuck = |number: &u32| Stuck {
            operation: operation(number),
            right_here: entries[*number as usize]
                .effect
                .after(blocked.state)
                .is_some(),
        };
        let saw = match culprit.effect {
            Effect::Is(state) | Effect::Swap(state, _) => state,
            Effect::IsNot(_) | Effect::Set(_) => None,
        };
        let wrote = |operation: &&Operation<KeyCall>| {
            saw.is_some() && written(operation.call.action) == saw
        };
        KeyViolation {
            key,
            culprit: operations[culprit.source].clone(),
            placed: blocked.placed,
            last_placed: blocked.last_placed.iter().map(operation).collect(),
            value: blocked.state,
            stuck: blocked.open.iter().map(stuck).collect(),
            writers: operations.iter().filter(wrote).cloned().collect(),
            saw_a_value: saw.is_some(),
        }
    }
}

fn written(action: KeyAction) -> KeyState {
    match action {
        KeyAction::Write(value) | KeyAction::Cas { new: value, .. } => Some(value),
        KeyAction::Read | KeyAction::Delete => None,
    }
}

impl fmt::Display for KeyViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "no order of the operations on {} explains this one:",
            self.key
        )?;
        writeln!(f, "    {}", self.culprit)?;
        let value = crate::history::shown_value(self.value);
        writeln!(
            f,
            "Up to there, {} operations can be put in order, after which the value is {value}; \
             the last are:",
            self.placed
        )?;
        for operation in &self.last_placed {
            writeln!(f, "    {operation}")?;
        }
        writeln!(f, "Of the operations in flight, none can come next:")?;
        for stuck in &self.stuck {
            let why = if stuck.right_here {
                "possible here, but then the rest is not"
            } else {
                "not with this value"
            };
            writeln!(f, "    {}: {why}", stuck.operation)?;
        }
        if !self.saw_a_value {
            return Ok(());
        }
        if self.writers.is_empty() {
            return writeln!(f, "No operation wrote the value that it saw.");
        }
        let has_failed = |writer: &Operation<KeyCall>| writer.outcome == Outcome::Failed;
        if self.writers.iter().all(has_failed) {
            writeln!(
                f,
                "The value that it saw was written only by failed operations:"
            )?;
        } else {
            writeln!(f, "The value that it saw was written by:")?;
        }
        for writer in self.writers.iter().take(SHOWN_WRITERS) {
            writeln!(f, "    {writer}")?;
        }
        Ok(())
    }
}
