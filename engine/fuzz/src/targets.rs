//! The targets whose input is a structure of changes. Any bytes stand for such a structure.

use arbitrary::{Arbitrary, Unstructured};
use calamus_fuzz::{Accepted, Fuzz};

use super::{backup, bolt, journal, operations, page, record, seed, slots};

/// Each input opens a database on a simulated disk.
const MEMORY_BYTES: usize = 256 << 20;

fn search<Input: for<'a> Arbitrary<'a>>(mutations: usize, run: impl Fn(&Input) -> Accepted) {
    let fuzz = Fuzz::without_samples().mutations(mutations);
    let fuzz = fuzz.max_bytes(4096).memory_bytes(MEMORY_BYTES);
    fuzz.run(|bytes| run(&Input::arbitrary_take_rest(Unstructured::new(bytes)).ok()?));
}

/// For a target that does not tell whether the engine has accepted the input.
fn search_all<Input: for<'a> Arbitrary<'a>>(mutations: usize, run: fn(&Input)) {
    search(mutations, |input| {
        run(input);
        Some(())
    });
}

#[test]
#[ignore = "long"]
fn fuzz_page() {
    search_all(500, page::run);
}

#[test]
#[ignore = "long"]
fn fuzz_journal() {
    search_all(500, journal::run);
}

#[test]
#[ignore = "long"]
fn fuzz_slots() {
    search_all(500, slots::run);
}

#[test]
#[ignore = "long"]
fn fuzz_record() {
    search_all(500, record::run);
}

#[test]
#[ignore = "long"]
fn fuzz_operations() {
    search_all(500, operations::run);
}

#[test]
#[ignore = "long"]
fn fuzz_bolt() {
    search_all(2_000, bolt::run);
}

#[test]
#[ignore = "long"]
fn fuzz_backup_chain() {
    search(1_000, backup::run);
}

#[test]
#[ignore = "long"]
fn fuzz_seed_stream() {
    search(1_000, seed::run);
}
