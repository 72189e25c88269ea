//! Generates test histories from a seed, by simulating a correct database and its clients.

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use crate::history::{
    Call, ClientId, Element, Key, KeyAction, KeyCall, KeyResult, Moment, Operation, Outcome, Step,
    TransactionCall, TransactionResult, TxnId, Value,
};

/// A sequential model of a database.
pub(super) trait Database {
    type Call: Call;

    /// Draws a random call that suits the current state.
    fn draw(&mut self, random: &mut StdRng) -> Self::Call;
    /// Applies a call and returns its result.
    fn take_effect(&mut self, call: &Self::Call) -> <Self::Call as Call>::Returned;
}

/// The size of a history and its fault probabilities.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    pub(super) clients: usize,
    pub(super) operations: usize,
    /// The probability that an operation's outcome is unknown. It then takes effect later, or
    /// never.
    pub(super) unknown: f64,
    /// The probability that an operation fails without effect.
    pub(super) failed: f64,
    /// The probability per step that one unknown operation takes effect.
    pub(super) late: f64,
}

struct InFlight<C: Call> {
    operation: Operation<C>,
    returned: Option<C::Returned>,
}

/// Generates the history of one seed. Its moments are step numbers.
pub(super) fn simulate<D: Database>(
    seed: u64,
    mut database: D,
    shape: Shape,
) -> Vec<Operation<D::Call>> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut in_flight: Vec<Option<InFlight<D::Call>>> = (0..shape.clients).map(|_| None).collect();
    let mut delayed: Vec<D::Call> = Vec::new();
    let mut done = Vec::new();
    let mut begun = 0;
    for moment in 1.. {
        if let Some(place) = (0..delayed.len()).choose(&mut random)
            && random.random_bool(shape.late)
        {
            let call = delayed.swap_remove(place);
            database.take_effect(&call);
        }
        let client = random.random_range(0..shape.clients);
        match in_flight[client].take() {
            None if begun < shape.operations => {
                begun += 1;
                let client_id = ClientId(client as u32);
                let call = database.draw(&mut random);
                let invoked = Moment(moment);
                let ended = None;
                let outcome = Outcome::Unknown;
                let operation = Operation {
                    client: client_id,
                    invoked,
                    ended,
                    call,
                    outcome,
                };
                in_flight[client] = Some(InFlight {
                    operation,
                    returned: None,
                });
            }
            None if in_flight.iter().all(Option::is_none) => break,
            None => {}
            Some(InFlight {
                mut operation,
                returned: None,
            }) => {
                if random.random_bool(shape.unknown) {
                    delayed.push(operation.call.clone());
                    done.push(operation);
                } else if random.random_bool(shape.failed) {
                    operation.ended = Some(Moment(moment));
                    operation.outcome = Outcome::Failed;
                    done.push(operation);
                } else {
                    let returned = Some(database.take_effect(&operation.call));
                    in_flight[client] = Some(InFlight {
                        operation,
                        returned,
                    });
                }
            }
            Some(InFlight {
                mut operation,
                returned: Some(returned),
            }) => {
                operation.ended = Some(Moment(moment));
                operation.outcome = Outcome::Ok(returned);
                done.push(operation);
            }
        }
    }
    done
}

/// Keys with values.
pub(super) struct KeyModel {
    values: Vec<Option<Value>>,
    /// If set, values are below this number and repeat. Otherwise every value is unique.
    few: Option<u64>,
    next: u64,
}

impl KeyModel {
    pub(super) fn new(keys: usize, few: Option<u64>) -> KeyModel {
        KeyModel {
            values: vec![None; keys],
            few,
            next: 0,
        }
    }

    fn draw_value(&mut self, random: &mut StdRng) -> Value {
        self.next += 1;
        Value(
            self.few
                .map_or(self.next, |few| random.random_range(0..few)),
        )
    }
}

impl Database for KeyModel {
    type Call = KeyCall;

    fn draw(&mut self, random: &mut StdRng) -> KeyCall {
        let key = random.random_range(0..self.values.len());
        let new = self.draw_value(random);
        let action = match random.random_range(0..10) {
            0..4 => KeyAction::Read,
            4..7 => KeyAction::Write(new),
            7..9 => KeyAction::Cas {
                expected: self.values[key],
                new,
            },
            _ => KeyAction::Delete,
        };
        KeyCall {
            key: Key(key as u64),
            action,
        }
    }

    fn take_effect(&mut self, call: &KeyCall) -> KeyResult {
        let value = &mut self.values[call.key.0 as usize];
        match call.action {
            KeyAction::Read => return KeyResult::Value(*value),
            KeyAction::Write(new) => *value = Some(new),
            KeyAction::Delete => *value = None,
            KeyAction::Cas { expected, new } => {
                let swapped = *value == expected;
                if swapped {
                    *value = Some(new);
                }
                return KeyResult::Swapped(swapped);
            }
        }
        KeyResult::Done
    }
}

/// Keys with lists.
pub(super) struct ListModel {
    lists: Vec<Vec<Element>>,
    /// A list of this length is replaced by an empty one under a new key.
    longest: usize,
    keys: Vec<Key>,
    next_element: u64,
    txn_id: u64,
}

impl ListModel {
    pub(super) fn new(keys: usize, longest: usize) -> ListModel {
        ListModel {
            lists: vec![Vec::new(); keys],
            longest,
            keys: (0..keys as u64).map(Key).collect(),
            next_element: 0,
            txn_id: 0,
        }
    }
}

impl Database for ListModel {
    type Call = TransactionCall;

    fn draw(&mut self, random: &mut StdRng) -> TransactionCall {
        let steps = (0..random.random_range(1..=3)).map(|_| {
            let place = random.random_range(0..self.keys.len());
            let key = &mut self.keys[place];
            if self.lists[key.0 as usize].len() >= self.longest {
                *key = Key(self.lists.len() as u64);
                self.lists.push(Vec::new());
            }
            if random.random_bool(0.5) {
                self.next_element += 1;
                Step::Append(*key, Element(self.next_element))
            } else {
                Step::Read(*key)
            }
        });
        TransactionCall {
            steps: steps.collect(),
        }
    }

    fn take_effect(&mut self, call: &TransactionCall) -> TransactionResult {
        let mut lists = Vec::new();
        for step in &call.steps {
            match step {
                Step::Append(key, element) => self.lists[key.0 as usize].push(*element),
                Step::Read(key) => lists.push(self.lists[key.0 as usize].clone()),
            }
        }
        self.txn_id += u64::from(call.appends().next().is_some());
        TransactionResult {
            txn_id: Some(TxnId(self.txn_id)),
            lists,
        }
    }
}

/// Runs `work`, and also returns the processor time that it has taken, in the kernel's ticks.
pub(super) fn with_cost<T>(work: impl FnOnce() -> T) -> (T, u64) {
    /// The place of `utime` among the fields after the thread's name: see `proc_pid_stat(5)`.
    const USER_TIME: usize = 11;
    let ticks = || -> u64 {
        let line = std::fs::read_to_string("/proc/thread-self/stat").expect("/proc is mounted");
        let (_, fields) = line.rsplit_once(") ").expect("a thread has a name");
        let field = fields.split(' ').nth(USER_TIME).expect("the field exists");
        field.parse().expect("it is a number")
    };
    let before = ticks();
    let result = work();
    // The last tick has begun.
    (result, ticks() - before + 1)
}
