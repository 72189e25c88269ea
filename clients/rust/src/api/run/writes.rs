//! What an attempt has written to one tree, and how that shows in its reads.

use std::collections::BTreeMap;

use bytes::Bytes;
use tonic::Code;

use crate::model::entries::KeyValue;
use crate::model::key_range::{KeyRange, copy};
use crate::model::outcome::{Failure, TxnError};

#[derive(Debug, Default)]
pub(super) struct Writes {
    /// Each is later than the deleted ranges that contain it.
    keys: BTreeMap<Bytes, Written>,
    deleted: Vec<KeyRange>,
}

#[derive(Debug)]
struct Written {
    base: Base,
    /// The sum of the adds since.
    added: Option<i128>,
}

#[derive(Debug)]
enum Base {
    Stored,
    Missing,
    Value(Bytes),
}

impl Writes {
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.deleted.is_empty()
    }

    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.replace(key, Base::Value(copy(value)));
    }

    pub fn delete(&mut self, key: &[u8]) {
        self.replace(key, Base::Missing);
    }

    fn replace(&mut self, key: &[u8], base: Base) {
        self.keys.insert(copy(key), Written { base, added: None });
    }

    pub fn delete_range(&mut self, range: KeyRange) {
        let covered: Vec<Bytes> = self.keys_in(&range).cloned().collect();
        for key in covered {
            self.keys.remove(&key);
        }
        self.deleted.push(range);
    }

    pub fn add(&mut self, key: &[u8], amount: i64) {
        let base = if self.is_in_deleted_range(key) {
            Base::Missing
        } else {
            Base::Stored
        };
        let written = self
            .keys
            .entry(copy(key))
            .or_insert(Written { base, added: None });
        *written.added.get_or_insert(0) += i128::from(amount);
    }

    fn is_in_deleted_range(&self, key: &[u8]) -> bool {
        self.deleted.iter().any(|range| range.contains(key))
    }

    fn keys_in<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a Bytes> {
        let first = range.0.start.clone().max(range.0.prefix.clone());
        let keys = self.keys.range(first..).map(|(key, _)| key);
        keys.take_while(|key| range.contains(key))
    }

    /// Whether a read of the key depends on the snapshot.
    pub fn needs_stored(&self, key: &[u8]) -> bool {
        match self.keys.get(key) {
            Some(written) => matches!(written.base, Base::Stored),
            None => !self.is_in_deleted_range(key),
        }
    }

    /// The entry after these writes, given that of the snapshot.
    pub fn apply(
        &self,
        key: &[u8],
        stored: Option<KeyValue>,
    ) -> Result<Option<KeyValue>, TxnError> {
        let Some(written) = self.keys.get(key) else {
            return Ok(stored.filter(|_| !self.is_in_deleted_range(key)));
        };
        let mut value = match &written.base {
            Base::Stored => stored.map(|entry| entry.value),
            Base::Missing => None,
            Base::Value(value) => Some(value.clone()),
        };
        if let Some(added) = written.added {
            let sum = i128::from(integer(key, value.as_deref())?) + added;
            let Ok(sum) = i64::try_from(sum) else {
                let text = format!(
                    "the sum at \"{}\" leaves the range of signed 64-bit integers; add less",
                    key.escape_ascii()
                );
                return Err(TxnError::NotCommitted(Failure::new(
                    "overflow",
                    text,
                    Code::OutOfRange,
                )));
            };
            value = Some(copy(sum.to_le_bytes()));
        }
        Ok(value.map(|value| KeyValue {
            key: copy(key),
            value,
            version: 0,
        }))
    }

    /// The keys that `range` has after these writes, each with its entry in the snapshot.
    pub fn merge(
        &self,
        range: &KeyRange,
        stored: impl Iterator<Item = KeyValue>,
    ) -> BTreeMap<Bytes, Option<KeyValue>> {
        let kept = stored.filter(|entry| self.needs_stored(&entry.key));
        let mut merged: BTreeMap<_, _> =
            kept.map(|entry| (entry.key.clone(), Some(entry))).collect();
        for key in self.keys_in(range) {
            let is_deleted = matches!(
                self.keys[key],
                Written {
                    base: Base::Missing,
                    added: None
                }
            );
            if !is_deleted {
                merged.entry(key.clone()).or_insert(None);
            }
        }
        merged
    }
}

/// Reads a value as the operation `add` does.
pub(super) fn integer(key: &[u8], value: Option<&[u8]>) -> Result<i64, TxnError> {
    let Some(value) = value else { return Ok(0) };
    let Ok(bytes) = value.try_into() else {
        let text = format!(
            "the value of \"{}\" has {} bytes and an integer has 8",
            key.escape_ascii(),
            value.len()
        );
        return Err(TxnError::NotCommitted(Failure::new(
            "not_an_integer",
            text,
            Code::FailedPrecondition,
        )));
    };
    Ok(i64::from_le_bytes(bytes))
}
