//! Fills a page of a query with the documents of its entries.
//!
//! The entries come in groups. The documents of a group are looked up together, and copied into one
//! buffer. Work and sizes are counted entry by entry, so groups do not affect where a page ends.

use std::collections::HashMap;

use bytes::Bytes;
use calamus_engine::tree::btree::{Cursor, Entry, KeyValue, PageSource, Value};
use calamus_host::service::layers::PAGE_BYTES;
use calamus_indexing::{Definition, Index, Work, json};
use calamus_proto::v1::{self, IndexQuery};
use calamus_replication::error::reason;
use calamus_replication::layer::LayerError;

use crate::entries;
use crate::secondary::Secondary;
use crate::span::Span;

/// A page ends once it has analysed so many bytes of documents with arrays, even if it is empty.
const MAX_ANALYSED_BYTES: usize = 1 << 20;
/// The work of reading an entry, or of computing it from its document.
const ENTRY_STEPS: u64 = 10;
const ENTRY_BYTES_PER_STEP: u64 = 32;

/// The documents of one page.
pub struct Documents<'a, P: PageSource> {
    tree: Cursor<'a, P>,
    index: &'a Index<Secondary>,
    span: &'a Span,
    query: &'a IndexQuery,
    work: &'a Work,
    pub found: Vec<v1::Entry>,
    /// The size of their keys and values.
    found_bytes: usize,
    /// The documents with several entries that the page has met, by their keys.
    sizes: HashMap<Vec<u8>, usize>,
    /// Their sizes, once for each entry.
    analysed_bytes: usize,
}

/// An entry of the index, with its document.
struct Match<'a> {
    entry: &'a [u8],
    /// The document's key.
    key: &'a [u8],
    has_several: bool,
    /// `None` if the query does not need it.
    document: Option<Entry<'a>>,
}

impl Match<'_> {
    fn bytes(&self) -> usize {
        let document = self.document.as_ref();
        self.key.len() + document.map_or(0, |document| document.value.len())
    }
}

impl<'a, P: PageSource> Documents<'a, P> {
    pub fn new(
        tree: Cursor<'a, P>,
        index: &'a Index<Secondary>,
        span: &'a Span,
        query: &'a IndexQuery,
        work: &'a Work,
    ) -> Self {
        Documents {
            tree,
            index,
            span,
            query,
            work,
            found: Vec::new(),
            found_bytes: 0,
            sizes: HashMap::new(),
            analysed_bytes: 0,
        }
    }

    /// Adds the documents of these entries until the page is full. Returns how many entries it has
    /// passed.
    pub fn add(&mut self, group: &[KeyValue<'a>]) -> Result<usize, LayerError> {
        let mut accepted = Vec::with_capacity(group.len());
        let mut passed = 0;
        for mut one in self.look_up(group)? {
            if self.analysed_bytes > MAX_ANALYSED_BYTES {
                break;
            }
            if self.meet(&one)? {
                if self.query.keys_only {
                    one.document = None;
                }
                let is_first = self.found.is_empty() && accepted.is_empty();
                if self.found_bytes + one.bytes() > PAGE_BYTES && !is_first {
                    break;
                }
                self.found_bytes += one.bytes();
                accepted.push(one);
            }
            passed += 1;
        }
        self.copy(&accepted)?;
        Ok(passed)
    }

    fn look_up<'g>(&self, group: &'g [KeyValue<'a>]) -> Result<Vec<Match<'g>>, LayerError> {
        let mut matches = Vec::with_capacity(group.len());
        for entry in group {
            let key = entries::document_key(&self.index.definition, entry.key());
            matches.push(Match {
                entry: entry.key(),
                key: key.ok_or_else(|| differs(self.index))?,
                has_several: !entry.value().is_empty(),
                document: None,
            });
        }

        let mut wanted: Vec<&mut Match<'g>> = Vec::with_capacity(group.len());
        wanted.extend(matches.iter_mut().filter(|one| self.needs_document(one)));
        let keys: Vec<_> = wanted.iter().map(|one| one.key).collect();
        for (one, document) in wanted.into_iter().zip(self.tree.get_many(&keys)?) {
            one.document = Some(document.ok_or_else(|| differs(self.index))?);
        }
        Ok(matches)
    }

    fn needs_document(&self, one: &Match<'_>) -> bool {
        if one.has_several {
            return !self.sizes.contains_key(one.key);
        }
        !self.query.keys_only
    }

    /// Counts the work of an entry. Returns false if the query meets its document at an earlier one.
    fn meet(&mut self, one: &Match<'_>) -> Result<bool, LayerError> {
        self.work.spend(steps_of(one.entry))?;
        if let Some(size) = self.sizes.get(one.key) {
            self.analysed_bytes += size;
            return Ok(false);
        }
        let Some(Entry { value, .. }) = &one.document else {
            return Ok(true);
        };
        self.work.spend_on_value(value.len())?;
        if !one.has_several {
            return Ok(true);
        }
        self.analysed_bytes += value.len();
        self.sizes.insert(one.key.to_vec(), value.len());
        self.is_first_match(one.entry, one.key, value)
    }

    /// Whether the query meets this entry of a document first, on whichever page.
    fn is_first_match(
        &self,
        entry: &[u8],
        key: &[u8],
        value: &Value<'_>,
    ) -> Result<bool, LayerError> {
        let definition = &self.index.definition;
        if self.query.equal.len() == definition.fields.len() {
            return Ok(true);
        }
        let value = value.to_vec()?;
        self.work.spend(json::steps(&value, definition.paths()))?;
        let all = self.index.document(key, &value)?.unwrap_or_default();
        self.work
            .spend(all.iter().map(|one| steps_of(&one.key)).sum())?;
        let mut matching = all.iter().filter(|one| self.span.contains(&one.key));
        let first = if self.query.reverse {
            matching.next_back()
        } else {
            matching.next()
        };
        Ok(first.ok_or_else(|| differs(self.index))?.key == entry)
    }

    /// Copies keys and values into one buffer. Each would otherwise cost two allocations: one here,
    /// and one when the encoder clones it.
    fn copy(&mut self, matches: &[Match<'_>]) -> Result<(), LayerError> {
        let mut buffer = Vec::with_capacity(matches.iter().map(Match::bytes).sum());
        for one in matches {
            buffer.extend_from_slice(one.key);
            if let Some(document) = &one.document {
                document.value.copy_to(&mut buffer)?;
            }
        }

        let mut buffer = Bytes::from(buffer);
        self.found.reserve(matches.len());
        for one in matches {
            let mut found = v1::Entry {
                key: buffer.split_to(one.key.len()),
                ..v1::Entry::default()
            };
            if let Some(document) = &one.document {
                found.value = buffer.split_to(document.value.len());
                found.version = document.version.0;
            }
            self.found.push(found);
        }
        Ok(())
    }
}

fn steps_of(entry: &[u8]) -> u64 {
    ENTRY_STEPS + entry.len() as u64 / ENTRY_BYTES_PER_STEP
}

pub fn differs(index: &Index<Secondary>) -> LayerError {
    let text = format!(
        "{index} differs from its tree, which is a bug; drop the index, and create it again"
    );
    LayerError::invalid(reason::STORAGE, text)
}
