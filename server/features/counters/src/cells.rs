//! One counter: a cell for each site, and the rules by which they change.
//!
//! A cell has two *marks* on the series of its site's adds: the latest one that is known here, and
//! the latest one that a reset has cancelled. The adds in between count. A merge keeps the later of
//! each mark, so merges may repeat and come in any order. `collection` argues why a site and a
//! sequence never mean two totals.
//!
//! All cells are in one value, so an add is one get and one put, and keeps the size of that value.
//!
//! ```text
//! counter   version 1 (u8), then the cells in the order of their sites
//! cell      length of the site (u8), site (UTF-8), mark of the adds, mark of the reset
//! mark      sequence (u64), total (i128), both little endian
//! ```

use calamus_proto::v1::{Counter, CounterCell};
use calamus_replication::error::reason;
use calamus_replication::layer::LayerError;

use crate::rules::refusal;

const VERSION: u8 = 1;
const MAX_SITE_BYTES: usize = 64;
/// The most cells of one counter.
pub const MAX_SITES: usize = 256;
const TOTAL_DIGITS: u32 = 35;
/// Each total is nearer to 0 than this.
const TOTAL_BOUND: u128 = 10_u128.pow(TOTAL_DIGITS);

// No sum of the marks of a counter overflows.
const _: () = assert!(2 * MAX_SITES as u128 * TOTAL_BOUND <= i128::MAX as u128);

/// The first `sequence` adds of a site have the sum `total`.
///
/// The total breaks a tie, so that all sites agree even after the merge of an edited file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    sequence: u64,
    total: i128,
}

impl Mark {
    fn new(sequence: u64, total: i128) -> Option<Mark> {
        (total.unsigned_abs() < TOTAL_BOUND).then_some(Mark { sequence, total })
    }

    fn after(self, amount: i64) -> Option<Mark> {
        let sequence = self.sequence.checked_add(1)?;
        Mark::new(sequence, self.total + i128::from(amount))
    }

    fn decode(bytes: &[u8]) -> Option<(Mark, &[u8])> {
        let (sequence, rest) = bytes.split_first_chunk()?;
        let (total, rest) = rest.split_first_chunk()?;
        let mark = Mark::new(u64::from_le_bytes(*sequence), i128::from_le_bytes(*total))?;
        Some((mark, rest))
    }

    fn parse(sequence: u64, total: &str) -> Result<Mark, String> {
        if sequence == 0 {
            return match total {
                "" | "0" => Ok(Mark::default()),
                _ => Err("it is not 0, although its sequence is".to_owned()),
            };
        }
        let number = total.parse().ok();
        let mark = number.and_then(|total| Mark::new(sequence, total));
        mark.ok_or_else(|| format!("it is not a whole number of up to {TOTAL_DIGITS} digits"))
    }
}

/// `reset <= added` always holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Cell<'a> {
    site: &'a str,
    added: Mark,
    reset: Mark,
}

impl<'a> Cell<'a> {
    fn decode(bytes: &'a [u8]) -> Option<(Cell<'a>, &'a [u8])> {
        let (length, rest) = bytes.split_first()?;
        let (site, rest) = rest.split_at_checked(usize::from(*length))?;
        let site = str::from_utf8(site).ok()?;
        let (added, rest) = Mark::decode(rest)?;
        let (reset, rest) = Mark::decode(rest)?;
        Some((Cell { site, added, reset }, rest))
    }

    fn parse(message: &'a CounterCell) -> Result<Cell<'a>, String> {
        let site = message.site.as_str();
        if site.is_empty() || site.len() > MAX_SITE_BYTES {
            return Err(format!("site: it must have 1 to {MAX_SITE_BYTES} bytes"));
        }
        if message.sequence == 0 {
            return Err("sequence: it must be at least 1".to_owned());
        }
        let added = Mark::parse(message.sequence, &message.total);
        let added = added.map_err(|why| format!("total: {why}"))?;
        let reset = Mark::parse(message.reset_sequence, &message.reset_total);
        let reset = reset.map_err(|why| format!("reset_total: {why}"))?;
        if reset > added {
            return Err("reset_sequence: the reset is ahead of the adds".to_owned());
        }
        Ok(Cell { site, added, reset })
    }

    fn describe(&self) -> CounterCell {
        let mut message = CounterCell::default();
        message.site = self.site.to_owned();
        message.sequence = self.added.sequence;
        message.total = self.added.total.to_string();
        message.reset_sequence = self.reset.sequence;
        message.reset_total = self.reset.total.to_string();
        message
    }
}

/// The cells of a counter, in the order of their sites. A missing counter has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cells<'a>(Vec<Cell<'a>>);

impl<'a> Cells<'a> {
    /// Reads the value that `tree` has for a counter, if it has one.
    pub fn read(tree: &str, stored: Option<&'a [u8]>) -> Result<Cells<'a>, LayerError> {
        let Some(stored) = stored else {
            return Ok(Cells::default());
        };
        Cells::decode(stored).ok_or_else(|| LayerError::unreadable(tree, "a counter is malformed"))
    }

    fn decode(stored: &'a [u8]) -> Option<Cells<'a>> {
        let mut rest = stored.strip_prefix(&[VERSION])?;
        let mut cells = Vec::new();
        while !rest.is_empty() && cells.len() < MAX_SITES {
            let (cell, after) = Cell::decode(rest)?;
            cells.push(cell);
            rest = after;
        }
        rest.is_empty().then_some(Cells(cells))
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut stored = Vec::with_capacity(size_of_val(self.0.as_slice()));
        stored.push(VERSION);
        for cell in &self.0 {
            stored.push(cell.site.len() as u8);
            stored.extend_from_slice(cell.site.as_bytes());
            for mark in [cell.added, cell.reset] {
                stored.extend_from_slice(&mark.sequence.to_le_bytes());
                stored.extend_from_slice(&mark.total.to_le_bytes());
            }
        }
        stored
    }

    /// Checks the cells that another site has listed. An error begins with the path of its field.
    pub fn parse(messages: &'a [CounterCell]) -> Result<Cells<'a>, String> {
        if messages.len() > MAX_SITES {
            return Err(format!("cells: there are more than {MAX_SITES}"));
        }
        let mut cells = Cells::default();
        for (at, message) in messages.iter().enumerate() {
            let cell = Cell::parse(message).map_err(|why| format!("cells[{at}].{why}"))?;
            let Err(place) = cells.find(cell.site) else {
                return Err(format!("cells[{at}].site: an earlier cell has it too"));
            };
            cells.0.insert(place, cell);
        }
        Ok(cells)
    }

    pub fn describe(&self, name: &str) -> Counter {
        let mut counter = Counter::default();
        counter.name = name.to_owned();
        counter.value = self.value().to_string();
        counter.cells = self.0.iter().map(Cell::describe).collect();
        counter
    }

    pub fn value(&self) -> i128 {
        let cells = self.0.iter();
        cells.map(|cell| cell.added.total - cell.reset.total).sum()
    }

    /// The latest known add of a site.
    pub fn added_by(&self, site: &str) -> Option<Mark> {
        let place = self.find(site).ok()?;
        Some(self.0[place].added)
    }

    pub fn add(&mut self, site: &'a str, amount: i64) -> Result<(), LayerError> {
        let cell = self.cell_of(site)?;
        let Some(added) = cell.added.after(amount) else {
            let text = "amount: this site's total would overflow; use another counter";
            return Err(refusal(reason::OVERFLOW, text));
        };
        cell.added = added;
        Ok(())
    }

    /// Cancels all known adds. Returns whether that has changed a cell.
    pub fn reset(&mut self) -> bool {
        let mut has_changed = false;
        for cell in &mut self.0 {
            has_changed |= cell.reset != cell.added;
            cell.reset = cell.added;
        }
        has_changed
    }

    /// Returns whether `other` had anything new.
    pub fn merge(&mut self, other: &Cells<'a>) -> Result<bool, LayerError> {
        let mut has_changed = false;
        for theirs in &other.0 {
            let ours = self.cell_of(theirs.site)?;
            has_changed |= theirs.added > ours.added || theirs.reset > ours.reset;
            ours.added = ours.added.max(theirs.added);
            ours.reset = ours.reset.max(theirs.reset);
        }
        Ok(has_changed)
    }

    fn find(&self, site: &str) -> Result<usize, usize> {
        self.0.binary_search_by_key(&site, |cell| cell.site)
    }

    /// Creates the cell if it is missing.
    fn cell_of(&mut self, site: &'a str) -> Result<&mut Cell<'a>, LayerError> {
        let place = match self.find(site) {
            Ok(place) => return Ok(&mut self.0[place]),
            Err(place) => place,
        };
        if self.0.len() >= MAX_SITES {
            let text = format!(
                "cells: a counter would have more than {MAX_SITES} sites; continue in a new \
                 collection"
            );
            return Err(refusal(reason::LIMIT_REACHED, text));
        }
        self.0.insert(place, Cell::default());
        self.0[place].site = site;
        Ok(&mut self.0[place])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_fixed() {
        let mut cells = Cells::default();
        cells.add("ab", 5).unwrap();
        cells.reset();
        cells.add("ab", -7).unwrap();
        let golden = b"\x01\x02ab\
            \x02\0\0\0\0\0\0\0\xfe\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\
            \x01\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
        assert_eq!(cells.encode(), golden);
        assert_eq!(Cells::decode(golden), Some(cells));

        for length in 2..golden.len() {
            assert_eq!(Cells::decode(&golden[..length]), None);
        }
        // Another version, and a total whose sums could overflow.
        for at in [0, golden.len() - 1] {
            let mut changed = *golden;
            changed[at] = 0x80;
            assert_eq!(Cells::decode(&changed), None);
        }
    }
}
