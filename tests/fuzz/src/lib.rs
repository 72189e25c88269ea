//! Runs a fuzz target. `docs/internals/fuzzing.md` lists the targets.
//!
//! A target is a test whose name begins with `fuzz_`. It gives [`Fuzz`] some valid inputs, the
//! *samples*, and a function that parses an input and asserts what must hold.
//!
//! ```text
//! #[test]
//! fn fuzz_number() {
//!     Fuzz::new(["7", "-12"]).run_on_text(|text| {
//!         let number: i64 = text.parse().ok()?;
//!         assert_eq!(number.to_string().parse(), Ok(number));
//!         Some(())
//!     });
//! }
//! ```
//!
//! As an ordinary test, it tries the samples and a fixed series of their mutations. Under
//! `engine/fuzz/run`, libFuzzer then continues, guided by coverage.
//!
//! | module | job |
//! | --- | --- |
//! | `memory` | measures what an input allocates |
//! | `mutate` | the mutations of the ordinary test |
//! | `guided` | the call of libFuzzer |

#[cfg(feature = "libfuzzer")]
mod guided;
mod memory;
mod mutate;

use std::env;

pub use self::memory::peak_bytes_of;
use self::mutate::Mutator;

const SEED_VARIABLE: &str = "CALAMUS_SEED";
/// Names a file, which is then the only input.
const INPUT_VARIABLE: &str = "CALAMUS_FUZZ_INPUT";
/// Each byte of an input may take this much memory, in the parser and in its reference together.
const MEMORY_FACTOR: usize = 500;
const SEPARATOR: &[u8] = b"<|>";

/// What a target returns: `Some` if the parser has accepted the input.
pub type Accepted = Option<()>;

/// The samples and the limits of a target.
#[must_use]
pub struct Fuzz {
    samples: Vec<Vec<u8>>,
    words: Vec<Vec<u8>>,
    mutations: usize,
    max_bytes: usize,
    memory_bytes: usize,
}

impl Fuzz {
    /// A target that must accept all of `samples`.
    pub fn new(samples: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Fuzz {
        Fuzz {
            samples: owned(samples),
            words: vec![SEPARATOR.to_vec()],
            mutations: 1_000,
            max_bytes: 64 << 10,
            memory_bytes: 4 << 20,
        }
    }

    /// A target for which any bytes mean something. It starts from random ones.
    pub fn without_samples() -> Fuzz {
        Fuzz::new([] as [&[u8]; 0])
    }

    /// Adds words of the format, which mutations insert.
    pub fn words(mut self, words: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Fuzz {
        self.words.extend(owned(words));
        self
    }

    /// Sets how many mutations the ordinary test tries. They should take well under a second.
    pub fn mutations(self, mutations: usize) -> Fuzz {
        Fuzz { mutations, ..self }
    }

    /// Limits the length of a mutation.
    pub fn max_bytes(self, max_bytes: usize) -> Fuzz {
        Fuzz { max_bytes, ..self }
    }

    /// Sets the memory that even the shortest input may take on the target's own thread.
    pub fn memory_bytes(self, memory_bytes: usize) -> Fuzz {
        Fuzz {
            memory_bytes,
            ..self
        }
    }

    /// As [`Fuzz::run`], for a parser of text. Invalid UTF-8 is replaced.
    pub fn run_on_text(self, target: impl Fn(&str) -> Accepted) {
        self.run(|input| target(&String::from_utf8_lossy(input)));
    }

    /// Runs the target.
    ///
    /// # Panics
    /// If the target panics, refuses a sample, or takes too much memory.
    pub fn run(self, target: impl Fn(&[u8]) -> Accepted) {
        self.search(&target);
    }

    fn search(&self, target: &dyn Fn(&[u8]) -> Accepted) {
        // These are not measured, because the first calls may fill static tables.
        for sample in &self.samples {
            let _shown = ShownOnPanic(sample);
            assert!(target(sample).is_some(), "a sample is refused");
        }
        if let Some(path) = env::var_os(INPUT_VARIABLE) {
            let input = std::fs::read(path).expect("the input is readable");
            self.try_input(target, &input);
            return;
        }

        let seed = match env::var(SEED_VARIABLE) {
            Ok(text) => text.parse().expect("the seed is a number"),
            Err(_) => 1,
        };
        eprintln!("{SEED_VARIABLE}={seed}");
        let mut mutator = Mutator::new(self, seed);
        for _ in 0..self.mutations {
            self.try_input(target, &mutator.next_input());
        }

        #[cfg(feature = "libfuzzer")]
        guided::search(self, &|input| self.try_input(target, input));
    }

    fn try_input(&self, target: &dyn Fn(&[u8]) -> Accepted, input: &[u8]) -> Accepted {
        let _shown = ShownOnPanic(input);
        let (accepted, peak_bytes) = peak_bytes_of(|| target(input));
        let limit_bytes = self.memory_bytes + MEMORY_FACTOR * input.len();
        assert!(
            peak_bytes <= limit_bytes,
            "the input takes {peak_bytes} bytes of memory, and the limit is {limit_bytes}"
        );
        accepted
    }
}

/// Makes one input of several parts.
pub fn join(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    owned(parts).join(SEPARATOR)
}

/// The inverse of [`join`]. Any input has at least one part.
pub fn split(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    let is_separator = |window: &[u8]| window == SEPARATOR;
    while let Some(at) = input.windows(SEPARATOR.len()).position(is_separator) {
        parts.push(&input[..at]);
        input = &input[at + SEPARATOR.len()..];
    }
    parts.push(input);
    parts
}

/// As [`split`], for text.
pub fn split_text(input: &str) -> Vec<&str> {
    let separator = str::from_utf8(SEPARATOR).expect("it is ASCII");
    input.split(separator).collect()
}

fn owned(items: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<Vec<u8>> {
    let items = items.into_iter();
    items.map(|item| item.as_ref().to_vec()).collect()
}

struct ShownOnPanic<'a>(&'a [u8]);

impl Drop for ShownOnPanic<'_> {
    fn drop(&mut self) {
        const SHOWN_BYTES: usize = 2_000;
        if std::thread::panicking() {
            let length = self.0.len();
            let beginning = self.0[..length.min(SHOWN_BYTES)].escape_ascii();
            eprintln!("the input has {length} bytes: b\"{beginning}\"");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "out of bounds")]
    fn a_trusted_length_is_found() {
        Fuzz::new([b"\x03abc"]).run(|input| {
            let (length, text) = input.split_first()?;
            let last = usize::from(*length).checked_sub(1)?;
            (text[last] == b'c').then_some(())
        });
    }

    #[test]
    #[should_panic(expected = "bytes of memory")]
    fn a_trusted_size_is_found() {
        Fuzz::new([[1, 0, 0, 0]]).run(|input| {
            let size = u32::from_le_bytes(*input.first_chunk()?) >> 4;
            std::hint::black_box(Vec::<u8>::with_capacity(size as usize));
            Some(())
        });
    }

    #[test]
    #[should_panic(expected = "nested")]
    fn deep_nesting_is_reached() {
        Fuzz::new(["(a)"]).run_on_text(|text| {
            assert!(!text.contains(&"(".repeat(10_000)), "nested");
            Some(())
        });
    }

    #[test]
    #[should_panic(expected = "a sample is refused")]
    fn a_target_that_gets_nowhere_fails() {
        Fuzz::new(["a"]).run(|_| None);
    }

    #[test]
    fn joined_parts_split_again() {
        let parts = [&b"a<"[..], b"", b"|>"];
        assert_eq!(split(&join(parts)), parts);
    }
}
