//! Copies one answer from a snapshot, together with its check.

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_engine::tree::btree::{ReadError, Value};
use calamus_host::access::rights::{Action, Rights, Verdict};
use calamus_proto::v1::read_check::Keys as Checked;
use calamus_proto::v1::snapshot_request::Keys as Asked;
use calamus_proto::v1::{Entry, Range, ReadCheck, SnapshotRequest, SnapshotResponse};
use calamus_replication::error::{TxnError, reason};
use calamus_replication::leader::execute::digest_of;
use calamus_replication::leader::execute::range::KeyRange;
use calamus_replication::leader::execute::validate::{MAX_SCAN_ENTRIES, check_tree};

use crate::reads::{ENTRY_OVERHEAD_BYTES, check_key, check_range, read_failed};

/// A request that is well formed.
pub struct Wanted {
    tree: String,
    keys: Keys,
    limit: usize,
    reverse: bool,
    keys_only: bool,
}

enum Keys {
    One(Bytes),
    Range(KeyRange),
}

pub enum Page {
    Whole(SnapshotResponse),
    /// It would have more entries if more bytes were allowed.
    Cut(SnapshotResponse),
    /// The first entry alone takes this many bytes.
    Needs(usize),
}

impl Wanted {
    pub fn of(request: SnapshotRequest) -> Result<Wanted, TxnError> {
        check_tree(&request.tree).map_err(|(word, text)| TxnError::invalid(word, text))?;
        let keys = match request.keys {
            Some(Asked::Key(key)) => {
                check_key(&key)?;
                Keys::One(key)
            }
            Some(Asked::Range(range)) => {
                Keys::Range(check_range(Some(&range), "the range to read")?)
            }
            _ => {
                let text = "the read names nothing that this version knows; give a key or a range";
                return Err(TxnError::invalid(reason::BAD_OPERATION, text));
            }
        };
        let limit = match request.limit {
            0 => MAX_SCAN_ENTRIES,
            limit => limit.min(MAX_SCAN_ENTRIES),
        };
        Ok(Wanted {
            tree: request.tree,
            keys,
            limit: limit as usize,
            reverse: request.reverse,
            keys_only: request.keys_only,
        })
    }

    pub fn is_allowed_by(&self, rights: &Rights) -> Verdict {
        match &self.keys {
            Keys::One(key) => rights.key(Action::Read, &self.tree, key),
            Keys::Range(range) => rights.range(Action::Read, &self.tree, Some(&range.to_message())),
        }
    }

    pub fn copy(&self, state: &ReadTxn, max_bytes: usize) -> Result<Page, TxnError> {
        let page = match &self.keys {
            Keys::One(key) => self.copy_one(state, key, max_bytes),
            Keys::Range(range) => self.copy_range(state, range, max_bytes),
        };
        page.map_err(read_failed)
    }

    fn copy_one(&self, state: &ReadTxn, key: &Bytes, max_bytes: usize) -> Result<Page, ReadError> {
        let mut entries = Vec::new();
        if let Some(found) = state.get(&self.tree, key)? {
            let bytes = self.size_of(key, &found.value);
            if bytes > max_bytes {
                return Ok(Page::Needs(bytes));
            }
            entries.push(self.entry(key, found.version.0, &found.value)?);
        }
        Ok(Page::Whole(self.answer(
            state,
            entries,
            Checked::Key(key.clone()),
            None,
        )))
    }

    fn copy_range(
        &self,
        state: &ReadTxn,
        range: &KeyRange,
        max_bytes: usize,
    ) -> Result<Page, ReadError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        if let Some(mut cursor) = state.cursor(&self.tree)? {
            let mut at_entry = match (self.reverse, range.end()) {
                (false, _) => cursor.seek(range.start())?,
                (true, None) => cursor.last()?,
                (true, Some(end)) => {
                    cursor.seek_back(end)? && (cursor.key() < end || cursor.previous()?)
                }
            };
            while at_entry && range.contains(cursor.key()) {
                if entries.len() == self.limit {
                    return Ok(Page::Whole(self.first_part(state, range, entries)));
                }
                bytes += self.size_of(cursor.key(), &cursor.value());
                if bytes > max_bytes && entries.is_empty() {
                    return Ok(Page::Needs(bytes));
                }
                if bytes > max_bytes {
                    return Ok(Page::Cut(self.first_part(state, range, entries)));
                }
                entries.push(self.entry(cursor.key(), cursor.version().0, &cursor.value())?);
                at_entry = if self.reverse {
                    cursor.previous()?
                } else {
                    cursor.next()?
                };
            }
        }
        // A reader that has its limit does not depend on what follows.
        if entries.len() == self.limit
            && self.can_have_key_after(range, &entries[self.limit - 1].key)
        {
            return Ok(Page::Whole(self.first_part(state, range, entries)));
        }
        Ok(Page::Whole(self.answer(
            state,
            entries,
            Checked::Range(range.to_message()),
            None,
        )))
    }

    /// Whether the range could surely hold a further key, in the order of the read.
    fn can_have_key_after(&self, range: &KeyRange, key: &[u8]) -> bool {
        if self.reverse {
            return range.start() < key;
        }
        key.len() < calamus_engine::MAX_KEY_BYTES && range.contains(&[key, &[0]].concat())
    }

    /// The answer that covers the range up to the last of `entries`.
    fn first_part(
        &self,
        state: &ReadTxn,
        range: &KeyRange,
        entries: Vec<Entry>,
    ) -> SnapshotResponse {
        let last = &entries.last().expect("a part has an entry").key;
        let (covered, rest) = if self.reverse {
            let (lower, upper) = range.split_at(last.clone());
            (upper, lower)
        } else {
            range.split_after(last)
        };
        self.answer(state, entries, Checked::Range(covered), Some(rest))
    }

    fn size_of(&self, key: &[u8], value: &Value<'_>) -> usize {
        let value_bytes = if self.keys_only { 0 } else { value.len() };
        ENTRY_OVERHEAD_BYTES + key.len() + value_bytes
    }

    fn entry(&self, key: &[u8], version: u64, value: &Value<'_>) -> Result<Entry, ReadError> {
        let key = Bytes::copy_from_slice(key);
        if self.keys_only {
            return Ok(Entry {
                key,
                ..Entry::default()
            });
        }
        Ok(Entry {
            key,
            value: value.to_vec()?.into(),
            version,
        })
    }

    fn answer(
        &self,
        state: &ReadTxn,
        entries: Vec<Entry>,
        covered: Checked,
        rest: Option<Range>,
    ) -> SnapshotResponse {
        let mut check = ReadCheck::default();
        check.tree = self.tree.clone();
        check.keys = Some(covered);
        check.keys_only = self.keys_only;
        check.digest = digest_of(&entries);
        check.txn_id = state.txn_id().0;

        let mut answer = SnapshotResponse::default();
        answer.entries = entries;
        answer.rest = rest;
        answer.check = Some(check);
        answer
    }
}
