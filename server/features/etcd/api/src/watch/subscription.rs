//! What a watcher has asked for.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::span::Span;
use crate::store::Change;

/// Identifies a watcher within the node. Its `watch_id` may be used again.
pub(super) type Token = u64;

/// Its stream shares this with the hub and the replay.
pub(super) struct Subscription {
    pub token: Token,
    pub span: Span,
    pub wants_puts: bool,
    pub wants_deletes: bool,
    pub wants_previous: bool,
    /// The size at which a response is split, if the watcher takes fragments.
    pub fragment_bytes: Option<usize>,
    has_ended: AtomicBool,
}

impl Subscription {
    /// All events of `span`, without previous values or fragments.
    pub fn new(token: Token, span: Span) -> Subscription {
        Subscription {
            token,
            span,
            wants_puts: true,
            wants_deletes: true,
            wants_previous: false,
            fragment_bytes: None,
            has_ended: AtomicBool::new(false),
        }
    }

    /// Whether the filters let a change through, whatever its key.
    pub fn wants_kind(&self, change: &Change) -> bool {
        if change.new.is_some() {
            self.wants_puts
        } else {
            self.wants_deletes
        }
    }

    pub fn wants(&self, change: &Change) -> bool {
        self.wants_kind(change) && self.span.contains(&change.key)
    }

    /// The hub's lock orders this with a join.
    pub fn end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }
}
