//! Which folded documents still exist. A *group* of 512 numbers has 64 bytes, with the first number
//! in the lowest bit of the first byte. A group without documents has no entry.

use std::collections::BTreeMap;

use calamus_replication::layer::{LayerError, LayerTxn, State};

use super::{LIVE, damaged};
use crate::kind::TextIndex;

const GROUP_NUMBERS: u64 = 512;
const MAX_CACHED_GROUPS: usize = 16_384;

type Bits = [u8; GROUP_NUMBERS as usize / 8];
const NONE: Bits = [0; _];

fn group_of(number: u64) -> u64 {
    number / GROUP_NUMBERS
}

fn byte_and_mask(number: u64) -> (usize, u8) {
    ((number % GROUP_NUMBERS / 8) as usize, 1 << (number % 8))
}

fn read(state: &impl State, tree: &str, group: u64) -> Result<Bits, LayerError> {
    let Some(value) = state.value(tree, &group.to_be_bytes())? else {
        return Ok(NONE);
    };
    Bits::try_from(value).map_err(|_| damaged("a group of live documents has the wrong size"))
}

/// Sets the bits of ascending numbers.
pub fn insert(
    txn: &mut LayerTxn<'_>,
    index: &TextIndex,
    numbers: &[u64],
) -> Result<(), LayerError> {
    let tree = index.part(LIVE);
    for neighbours in numbers.chunk_by(|a, b| group_of(*a) == group_of(*b)) {
        let group = group_of(neighbours[0]);
        let mut bits = read(txn.state(), &tree, group)?;
        for number in neighbours {
            let (byte, mask) = byte_and_mask(*number);
            bits[byte] |= mask;
        }
        txn.put(&tree, &group.to_be_bytes(), &bits)?;
    }
    Ok(())
}

pub fn remove(txn: &mut LayerTxn<'_>, index: &TextIndex, number: u64) -> Result<(), LayerError> {
    let tree = index.part(LIVE);
    let group = group_of(number);
    let mut bits = read(txn.state(), &tree, group)?;
    let (byte, mask) = byte_and_mask(number);
    bits[byte] &= !mask;
    if bits == NONE {
        txn.delete(&tree, &group.to_be_bytes())?;
        return Ok(());
    }
    txn.put(&tree, &group.to_be_bytes(), &bits)
}

/// Reads the bits of one state, and remembers their groups.
pub struct Live<'a, S> {
    state: &'a S,
    tree: String,
    groups: BTreeMap<u64, Bits>,
}

impl<'a, S: State> Live<'a, S> {
    pub fn new(state: &'a S, index: &TextIndex) -> Self {
        Live {
            state,
            tree: index.part(LIVE),
            groups: BTreeMap::new(),
        }
    }

    pub fn contains(&mut self, number: u64) -> Result<bool, LayerError> {
        let group = group_of(number);
        let (byte, mask) = byte_and_mask(number);
        if let Some(bits) = self.groups.get(&group) {
            return Ok(bits[byte] & mask != 0);
        }
        if self.groups.len() == MAX_CACHED_GROUPS {
            self.groups.clear();
        }
        let bits = read(self.state, &self.tree, group)?;
        self.groups.insert(group, bits);
        Ok(bits[byte] & mask != 0)
    }
}
