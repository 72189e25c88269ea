//! Random changes of the samples, which depend only on a seed.

use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};

use crate::Fuzz;

/// Numbers at their limits, as bytes, as varints and as digits; and characters of each length.
const EXTREMES: [&[u8]; 12] = [
    b"\0",
    b"\x7f",
    b"\x80",
    b"\0\0\0\0\0\0\0\0",
    b"\xff\xff\xff\x7f",
    b"\xff\xff\xff\xff\xff\xff\xff\xff",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\x7f",
    b"4294967295",
    b"9223372036854775807",
    b"18446744073709551615",
    "é".as_bytes(),
    "\u{feff}\u{1f600}".as_bytes(),
];
/// One mutation in so many is as long as it may be. Those take most of the time.
const LONG_ONCE_IN: u32 = 100;

pub struct Mutator<'a> {
    fuzz: &'a Fuzz,
    random: SmallRng,
}

impl<'a> Mutator<'a> {
    pub fn new(fuzz: &'a Fuzz, seed: u64) -> Mutator<'a> {
        let random = SmallRng::seed_from_u64(seed);
        Mutator { fuzz, random }
    }

    pub fn next_input(&mut self) -> Vec<u8> {
        let Some(sample) = self.fuzz.samples.choose(&mut self.random) else {
            let length = self.random.random_range(0..=self.fuzz.max_bytes);
            return (&mut self.random).random_iter().take(length).collect();
        };
        let mut input = sample.clone();
        if self.random.random_ratio(1, LONG_ONCE_IN) {
            self.lengthen(&mut input);
        } else {
            for _ in 0..self.random.random_range(1..=3) {
                self.change(&mut input);
            }
        }
        input.truncate(self.fuzz.max_bytes);
        input
    }

    fn change(&mut self, input: &mut Vec<u8>) {
        let at = self.random.random_range(0..=input.len());
        let (removed_bytes, inserted) = match self.random.random_range(0..16) {
            0..4 => {
                let bit = 1 << self.random.random_range(0..8);
                (1, vec![input.get(at).unwrap_or(&0) ^ bit])
            }
            4..6 => (1, vec![self.random.random()]),
            6..8 => (self.random.random_range(1..=8), Vec::new()),
            8 => (input.len(), Vec::new()),
            9..13 => (0, self.piece()),
            _ => {
                let piece = self.piece();
                (piece.len(), piece)
            }
        };
        let end = input.len().min(at + removed_bytes);
        input.splice(at..end, inserted);
    }

    /// Repeats a bracket or a few bytes, which finds unbounded recursion.
    fn lengthen(&mut self, input: &mut Vec<u8>) {
        let is_bracket = |at: &usize| b"([{".contains(&input[*at]);
        let bracket = (0..input.len()).filter(is_bracket).choose(&mut self.random);
        let length = self.random.random_range(1..=4);
        let (at, length) = match (self.random.random_range(0..3), bracket) {
            (0, Some(at)) => (at, 1),
            (1, _) => (0, length),
            _ => (self.random.random_range(0..=input.len()), length),
        };
        let end = input.len().min(at + length);
        let room_bytes = self.fuzz.max_bytes.saturating_sub(input.len());
        let copies = room_bytes / (end - at).max(1);
        let repeated = input[at..end].repeat(copies);
        input.splice(at..at, repeated);
    }

    /// A word, an extreme value, or a part of a sample.
    fn piece(&mut self) -> Vec<u8> {
        let random = &mut self.random;
        let piece = match random.random_range(0..3) {
            0 => self.fuzz.words.choose(random).map(Vec::as_slice),
            1 => EXTREMES.choose(random).copied(),
            _ => self.fuzz.samples.choose(random).map(|sample| {
                let start = random.random_range(0..=sample.len());
                let end = sample.len().min(start + random.random_range(1..=40));
                &sample[start..end]
            }),
        };
        piece.expect("no list is empty").to_vec()
    }
}
