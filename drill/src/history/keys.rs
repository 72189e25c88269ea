//! Operations on single keys.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Call;

/// A key. The load encodes the number as bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Key(pub u64);

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {}", self.0)
    }
}

/// A value. The load encodes the number as bytes. A history reveals most if every written value is
/// unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Value(pub u64);

/// An action on a key. All keys are absent when a history begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyAction {
    /// Reads the value.
    Read,
    /// Sets the value.
    Write(Value),
    /// Sets the value if the key has the expected one.
    Cas {
        /// The required value. `None` requires an absent key.
        expected: Option<Value>,
        /// The value to write.
        new: Value,
    },
    /// Removes the key if it exists.
    Delete,
}

/// An operation on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyCall {
    /// The key.
    pub key: Key,
    /// The action on the key.
    pub action: KeyAction,
}

/// The result of an operation on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyResult {
    /// A read returned this value, or `None` for an absent key.
    Value(Option<Value>),
    /// A write or a delete succeeded.
    Done,
    /// Whether a compare-and-swap found the expected value and replaced it.
    Swapped(bool),
}

impl Call for KeyCall {
    type Returned = KeyResult;
    const KIND: &'static str = "keys";

    fn fits(&self, returned: &KeyResult) -> bool {
        match self.action {
            KeyAction::Read => matches!(returned, KeyResult::Value(_)),
            KeyAction::Write(_) | KeyAction::Delete => matches!(returned, KeyResult::Done),
            KeyAction::Cas { .. } => matches!(returned, KeyResult::Swapped(_)),
        }
    }

    fn describe(&self, returned: &KeyResult) -> String {
        match returned {
            KeyResult::Value(value) => shown(*value),
            KeyResult::Done => "done".to_string(),
            KeyResult::Swapped(true) => "swapped".to_string(),
            KeyResult::Swapped(false) => "not as expected".to_string(),
        }
    }
}

impl fmt::Display for KeyCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.action {
            KeyAction::Read => write!(f, "read {}", self.key),
            KeyAction::Write(value) => write!(f, "write {} = {}", self.key, value.0),
            KeyAction::Cas { expected, new } => {
                write!(f, "swap {} from {} to {}", self.key, shown(expected), new.0)
            }
            KeyAction::Delete => write!(f, "delete {}", self.key),
        }
    }
}

/// Formats a key's value for messages.
pub(crate) fn shown(value: Option<Value>) -> String {
    value.map_or_else(|| "absent".to_string(), |value| value.0.to_string())
}
