//! The effect of an operation on the state of its key.

use crate::history::{KeyAction, KeyCall, KeyResult, Moment, Operation, Outcome, Value};

/// The state of a key: its value, if it has one.
pub(super) type KeyState = Option<Value>;

/// An operation's precondition and resulting state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// Requires this state and keeps it.
    Is(KeyState),
    /// Requires any other state and keeps it.
    IsNot(KeyState),
    /// Produces this state from any state.
    Set(KeyState),
    /// Requires the first state and produces the second.
    Swap(KeyState, KeyState),
}

impl Effect {
    /// The resulting state, or `None` if the operation is not legal in `state`.
    pub(super) fn after(self, state: KeyState) -> Option<KeyState> {
        match self {
            Effect::Is(needed) => (state == needed).then_some(state),
            Effect::IsNot(refused) => (state != refused).then_some(state),
            Effect::Set(new) => Some(new),
            Effect::Swap(needed, new) => (state == needed).then_some(new),
        }
    }

    /// Whether the operation is read-only. A write of the current value is not, because it could
    /// take effect later.
    pub(super) fn never_changes(self) -> bool {
        match self {
            Effect::Is(_) | Effect::IsNot(_) => true,
            Effect::Set(_) => false,
            Effect::Swap(needed, new) => needed == new,
        }
    }

    /// Whether the operation depends on the state.
    pub(super) fn reads_state(self) -> bool {
        !matches!(self, Effect::Set(_))
    }
}

/// An operation as the search sees it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    pub(super) effect: Effect,
    pub(super) invoked: Moment,
    /// `None` if the outcome is unknown. The operation can then be placed at any later time, or
    /// omitted.
    pub(super) ended: Option<Moment>,
    /// The index among the key's operations.
    pub(super) source: usize,
}

impl Entry {
    /// Converts an operation. Returns `None` if it has no effect and reveals nothing.
    pub(super) fn of(operation: &Operation<KeyCall>, source: usize) -> Option<Entry> {
        let (effect, ended) = match operation.outcome {
            Outcome::Failed => return None,
            Outcome::Unknown => (Entry::effect_if_any(operation.call.action)?, None),
            Outcome::Ok(returned) => (
                Entry::effect_seen(operation.call.action, returned),
                operation.ended,
            ),
        };
        assert_eq!(
            ended.is_some(),
            matches!(operation.outcome, Outcome::Ok(_)),
            "a result must have an end"
        );
        Some(Entry {
            effect,
            invoked: operation.invoked,
            ended,
            source,
        })
    }

    fn effect_if_any(action: KeyAction) -> Option<Effect> {
        match action {
            KeyAction::Read => None,
            KeyAction::Write(value) => Some(Effect::Set(Some(value))),
            // If the swap was rejected, it had no effect. Omitting it covers that case.
            KeyAction::Cas { expected, new } => Some(Effect::Swap(expected, Some(new))),
            KeyAction::Delete => Some(Effect::Set(None)),
        }
    }

    fn effect_seen(action: KeyAction, returned: KeyResult) -> Effect {
        match (action, returned) {
            (KeyAction::Read, KeyResult::Value(value)) => Effect::Is(value),
            (KeyAction::Write(value), KeyResult::Done) => Effect::Set(Some(value)),
            (KeyAction::Delete, KeyResult::Done) => Effect::Set(None),
            (KeyAction::Cas { expected, new }, KeyResult::Swapped(true)) => {
                Effect::Swap(expected, Some(new))
            }
            (KeyAction::Cas { expected, .. }, KeyResult::Swapped(false)) => Effect::IsNot(expected),
            _ => panic!("the result does not match the call: {action:?} gave {returned:?}"),
        }
    }
}
