//! Scores matches, and keeps the best.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

const K1: f64 = 1.2;
const B: f64 = 0.75;
/// The rarity of a phrase that half of the documents have, or more.
const LEAST_RARITY: f64 = 1e-6;

/// Okapi BM25, in the variant of SQLite's FTS5.
pub struct Bm25 {
    average_length: f64,
    /// Of each phrase.
    rarities: Vec<f64>,
}

impl Bm25 {
    /// `counts` says for each phrase how many documents have it.
    pub fn new(documents: u64, words: u64, counts: &[u64]) -> Bm25 {
        let rarity = |count: &u64| {
            let without = documents.saturating_sub(*count);
            let odds = (without as f64 + 0.5) / (*count as f64 + 0.5);
            odds.ln().max(LEAST_RARITY)
        };
        Bm25 {
            average_length: words as f64 / documents as f64,
            rarities: counts.iter().map(rarity).collect(),
        }
    }

    pub fn score(&self, phrase: usize, frequency: u64, length: u64) -> f64 {
        let frequency = frequency as f64;
        let damping = K1 * (1.0 - B + B * length as f64 / self.average_length);
        self.rarities[phrase] * frequency * (K1 + 1.0) / (frequency + damping)
    }
}

/// The best matches so far. Of two with the same score, the lower number is better.
pub struct Best {
    /// Scores and numbers, with the worst on top. Positive floats sort like their bits.
    heap: BinaryHeap<(Reverse<u64>, u64)>,
    capacity: usize,
    /// All matches that were offered.
    pub total: u64,
}

impl Best {
    pub fn new(capacity: usize) -> Best {
        Best {
            heap: BinaryHeap::new(),
            capacity,
            total: 0,
        }
    }

    pub fn offer(&mut self, number: u64, score: f64) {
        self.total += 1;
        let offered = (Reverse(score.to_bits()), number);
        if self.heap.len() < self.capacity {
            self.heap.push(offered);
        } else if let Some(mut worst) = self.heap.peek_mut()
            && offered < *worst
        {
            *worst = offered;
        }
    }

    /// The numbers and their scores, the best first.
    pub fn into_sorted(self) -> impl Iterator<Item = (u64, f64)> {
        let sorted = self.heap.into_sorted_vec().into_iter();
        sorted.map(|(Reverse(bits), number)| (number, f64::from_bits(bits)))
    }
}
