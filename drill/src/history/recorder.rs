//! Records the clients' operations from any thread.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{Call, ClientId, Clock, History, Operation, Outcome};

/// Records operations. Clones record into the same history.
#[derive(Clone, Debug)]
pub struct Recorder<C: Call> {
    clock: Clock,
    operations: Arc<Mutex<Vec<Operation<C>>>>,
}

impl<C: Call> Recorder<C> {
    /// Creates an empty history that takes its moments from `clock`.
    pub fn new(clock: Clock) -> Recorder<C> {
        Recorder {
            clock,
            operations: Arc::default(),
        }
    }

    /// Records the start of an operation. Call it before sending the request.
    ///
    /// The outcome is unknown until [`Pending::complete`] is called.
    pub fn invoke(&self, client: ClientId, call: C) -> Pending<C> {
        let invoked = self.clock.now();
        let mut operations = self.operations.lock();
        let place = operations.len();
        operations.push(Operation {
            client,
            invoked,
            ended: None,
            call,
            outcome: Outcome::Unknown,
        });
        Pending {
            recorder: self.clone(),
            place,
        }
    }

    /// Returns a copy of the history. Operations in flight appear as unknown.
    pub fn history(&self) -> History<C> {
        History::new(self.operations.lock().clone())
    }
}

/// An operation in flight. If it is dropped, its outcome stays unknown.
#[must_use = "an operation that is not completed stays unknown"]
#[derive(Debug)]
pub struct Pending<C: Call> {
    recorder: Recorder<C>,
    place: usize,
}

impl<C: Call> Pending<C> {
    /// Records the outcome. Call it after the response has arrived.
    ///
    /// # Panics
    /// If the result does not match the call, which is a bug in the load.
    pub fn complete(self, outcome: Outcome<C::Returned>) {
        // Read the clock first, so that waiting for the lock does not lengthen the operation.
        let ended = self.recorder.clock.now();
        let mut operations = self.recorder.operations.lock();
        let operation = &mut operations[self.place];
        operation.ended = Some(ended);
        operation.outcome = outcome;
        if let Err(why) = operation.validate() {
            panic!("the load recorded a malformed operation: {why}");
        }
    }
}
