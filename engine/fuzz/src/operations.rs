//! Compares an embedded database with the model of the random tests. The fuzzer's input drives
//! their generator.
//!
//! An input commits and rolls back transactions, keeps readers open, runs checkpoints, reopens, and
//! cuts the power at any operation. An acknowledged transaction must survive a power cut. An
//! interrupted one must be complete or absent.

use std::path::Path;
use std::sync::OnceLock;

use arbitrary::{Arbitrary, Unstructured};
use calamus_disk::{CrashChoice, SimDisk};
use calamus_engine::offline::check_directory;
use calamus_engine::{BatchError, Database, EngineOptions, ReadTxn, WriteError};

use super::oracle::State;
use super::oracle::generator::Generator;
use super::oracle::operation::{self, Change, Operation};
use super::sound::{DIRECTORY, options, shared};

/// The size of a journal segment.
const SEGMENT_BYTES: u64 = 128 << 10;
/// The most bytes of keys and values in a transaction, so that its record usually fits a segment.
const TXN_BYTES: usize = 24 << 10;
const MAX_READERS: usize = 4;

/// The fuzzer's input.
#[derive(Arbitrary, Debug)]
pub struct Input {
    steps: Vec<Step>,
}

#[derive(Arbitrary, Debug)]
enum Step {
    Txn {
        #[arbitrary(with = generate)]
        operations: Vec<Operation>,
        commit: bool,
    },
    /// Checks and drops the reader with this index, or opens a new one.
    Reader(u8),
    Checkpoint,
    Reopen,
    PowerCut(u8),
    /// Schedules a power cut after this many disk operations.
    PowerCutSoon {
        operations: u8,
        choice: u8,
    },
}

fn generate(input: &mut Unstructured<'_>) -> arbitrary::Result<Vec<Operation>> {
    let mut operations = Vec::new();
    while input.arbitrary()? {
        let choose = &mut |limit| input.int_in_range(0..=limit - 1).unwrap_or(0);
        operations.extend(
            Generator {
                choose,
                max_value_bytes: 20_000,
            }
            .operations(1),
        );
    }
    let mut budget = TXN_BYTES;
    operations.retain(|operation| {
        let Operation::Change(_, Change::Put(key, value) | Change::AddValue(key, value)) =
            operation
        else {
            return true;
        };
        budget
            .checked_sub(key.len() + value.len())
            .inspect(|left| budget = *left)
            .is_some()
    });
    Ok(operations)
}

fn choice(number: u8) -> CrashChoice {
    match number {
        0 => CrashChoice::LoseAll,
        1 => CrashChoice::KeepAll,
        seed => CrashChoice::Seeded(seed.into()),
    }
}

fn engine_options() -> EngineOptions {
    let mut options = options();
    options.journal.segment_bytes = SEGMENT_BYTES;
    options
}

struct Life {
    disk: SimDisk,
    /// `None` while the power is off.
    database: Option<Database>,
    model: State,
    readers: Vec<(ReadTxn, State)>,
    /// Which unsynced writes survive the next power cut.
    choice: CrashChoice,
    /// Whether a power cut is scheduled.
    armed: bool,
}

/// Runs an input.
pub fn run(input: &Input) {
    let mut life = Life::new();
    for step in &input.steps {
        life.step(step);
    }
    life.check();
    life.close();
    let report = check_directory(&shared(&life.disk), Path::new(DIRECTORY), &mut |_| ())
        .expect("it was closed");
    assert!(report.is_clean(), "{report:?}");
}

impl Life {
    /// Starts from a copy of an empty database. Creating one would take longer than most inputs
    /// run.
    fn new() -> Self {
        static EMPTY: OnceLock<SimDisk> = OnceLock::new();
        let empty = EMPTY.get_or_init(|| {
            let disk = SimDisk::new(1);
            drop(
                Database::open_with(shared(&disk), Path::new(DIRECTORY), engine_options())
                    .expect("a sound disk"),
            );
            disk
        });
        let disk = empty.crash(CrashChoice::KeepAll);
        let database = Database::open_with(shared(&disk), Path::new(DIRECTORY), engine_options())
            .expect("a sound disk");
        let database = Some(database);
        let choice = CrashChoice::LoseAll;
        Self {
            database,
            disk,
            model: State::default(),
            readers: Vec::new(),
            choice,
            armed: false,
        }
    }

    fn database(&self) -> &Database {
        self.database.as_ref().expect("the power is on")
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Txn { operations, commit } => self.txn(operations, *commit),
            Step::Reader(number) => self.reader(usize::from(*number)),
            Step::Checkpoint => {
                if let Err(error) = self.database().engine().checkpoint() {
                    assert!(self.armed, "{error}");
                    self.crash_and_recover(None);
                }
            }
            Step::Reopen => {
                self.close();
                self.open();
            }
            Step::PowerCut(number) => {
                self.choice = choice(*number);
                self.crash_and_recover(None);
            }
            Step::PowerCutSoon {
                operations,
                choice: number,
            } => {
                (self.choice, self.armed) = (choice(*number), true);
                self.disk.crash_after(u64::from(*operations));
            }
        }
    }

    fn close(&mut self) {
        self.readers.clear();
        self.database = None;
    }

    /// Opens the directory. Retries once if the scheduled power cut interrupts that.
    fn open(&mut self) {
        for _ in 0..2 {
            match Database::open_with(shared(&self.disk), Path::new(DIRECTORY), engine_options()) {
                Ok(database) => {
                    self.database = Some(database);
                    return;
                }
                Err(error) => {
                    assert!(self.armed, "{error}");
                    self.disk = self.disk.crash(self.choice);
                    self.armed = false;
                }
            }
        }
        panic!("the database does not open on a healthy disk");
    }

    /// Cuts the power and reopens. `in_flight` is the state after an interrupted commit, which may
    /// have succeeded.
    fn crash_and_recover(&mut self, in_flight: Option<State>) {
        self.close();
        self.disk = self.disk.crash(self.choice);
        self.armed = false;
        self.open();
        let snapshot = self.database().read();
        match in_flight {
            Some(after) if after.compare(&snapshot).is_ok() => self.model = after,
            _ => self
                .model
                .compare(&snapshot)
                .expect("exactly the acknowledged writes survive"),
        }
    }

    /// Triggers a scheduled power cut now, so that it cannot interrupt a comparison.
    fn disarm(&mut self) {
        if self.armed {
            self.crash_and_recover(None);
        }
    }

    fn check(&mut self) {
        self.disarm();
        self.model
            .compare(&self.database().read())
            .expect("the database matches the model");
        for (reader, state) in self.readers.drain(..) {
            state.compare(&reader).expect("a snapshot never changes");
        }
    }

    fn reader(&mut self, number: usize) {
        self.disarm();
        if number < MAX_READERS && number < self.readers.len() {
            let (reader, state) = self.readers.swap_remove(number);
            state.compare(&reader).expect("a snapshot never changes");
        } else if self.readers.len() < MAX_READERS {
            self.readers
                .push((self.database().read(), self.model.clone()));
        }
    }

    fn txn(&mut self, operations: &[Operation], commit: bool) {
        let mut after = State::default();
        let mut finished = false;
        let outcome = self.database().write(|batch| {
            (after, finished) = (self.model.clone(), false);
            operation::run(operations, batch, &mut after).inspect_err(|error| {
                assert!(matches!(error, BatchError::Read(_)), "rejected: {error}");
            })?;
            finished = commit;
            if commit {
                Ok(())
            } else {
                Err(BatchError::NoSuchTree("roll back".into()))
            }
        });
        match outcome {
            Ok(_) => self.model = after,
            Err(WriteError::Batch(BatchError::NoSuchTree(_))) => assert!(!commit),
            Err(WriteError::Batch(BatchError::TooLarge { bytes, limit })) => assert!(bytes > limit),
            Err(error) => {
                assert!(self.armed, "{error}");
                self.crash_and_recover(finished.then_some(after));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use calamus_engine::TreeKind;

    use super::super::oracle::generator::{multi_key, multi_value, on_tree, put_all};
    use super::*;

    fn txn(operations: Vec<Operation>) -> Step {
        Step::Txn {
            operations,
            commit: true,
        }
    }

    fn put_step(number: u8) -> Step {
        txn(put_all("a", [(number.into(), vec![number; 100])]))
    }

    /// Cuts the power at every operation of a short life.
    #[test]
    fn a_life_with_power_cuts() {
        for operations in 0..40 {
            let soon = Step::PowerCutSoon {
                operations,
                choice: operations,
            };
            let steps = vec![
                put_step(1),
                soon,
                put_step(2),
                Step::Checkpoint,
                put_step(3),
                Step::Reopen,
                Step::Reader(9),
            ];
            run(&Input { steps });
        }
    }

    /// The values of a key grow from a list to a tree and shrink again, with a power cut at every
    /// operation.
    #[test]
    fn many_values_with_power_cuts() {
        let read = |turns| Operation::ReadValues {
            tree: "tags",
            key: multi_key(1),
            value: multi_value(3),
            turns,
        };
        for operations in 0..40 {
            let soon = Step::PowerCutSoon {
                operations,
                choice: operations,
            };
            let mut grow = on_tree("tags", [Change::Create(TreeKind::Multi)]);
            grow.extend(on_tree(
                "tags",
                (0..51).map(|n| Change::AddValue(multi_key(1), multi_value(n))),
            ));
            grow.push(read(0x55));
            let mut shrink = on_tree(
                "tags",
                (0..49).map(|n| Change::RemoveValue(multi_key(1), multi_value(n))),
            );
            shrink.extend([read(0), Operation::WrongKind]);
            let mut gone = on_tree(
                "tags",
                [
                    Change::Rename("$links".into()),
                    Change::Delete(multi_key(1)),
                ],
            );
            gone.push(Operation::Change("$links", Change::Drop));
            run(&Input {
                steps: vec![
                    txn(grow),
                    Step::Reader(9),
                    soon,
                    txn(shrink),
                    Step::Checkpoint,
                    Step::Reopen,
                    txn(gone),
                ],
            });
        }
    }

    #[test]
    #[should_panic(expected = "the acknowledged writes")]
    fn a_lost_write_is_found() {
        let mut life = Life::new();
        life.step(&put_step(1));
        let version = life.model.txn_id;
        Change::Put("lost".into(), "value".into()).apply(&mut life.model, "a", version);
        life.step(&Step::PowerCut(0));
    }
}
