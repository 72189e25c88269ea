//! The postings of one segment as a search reads them, and the limits of that reading.

use calamus_indexing::Work;
use calamus_replication::error::reason;
use calamus_replication::layer::LayerError;

use super::query::Word;
use crate::store::chunk::Block;
use crate::store::reader::Reader;

/// The number after all documents.
pub const END: u64 = u64::MAX;

/// Each open term holds a chunk in memory.
const MAX_OPEN_TERMS: usize = 20_000;
/// One step reads a position, or tries a word on a document.
const SEEK_STEPS: u64 = 100;
const BLOCK_STEPS: u64 = 20;
/// To keep one more term of a prefix in order.
const OPEN_TERM_STEPS: u64 = 20;

/// A segment, or a portion of the tail.
pub struct Source<'a> {
    reader: Reader<'a>,
    pub work: &'a Work,
    /// Whether it may have postings of deleted documents.
    pub has_dead: bool,
}

impl<'a> Source<'a> {
    pub fn new(reader: Reader<'a>, work: &'a Work, has_dead: bool) -> Self {
        Source {
            reader,
            work,
            has_dead,
        }
    }

    /// The first block of each term that a word matches. Adds their number to `open_terms`.
    pub fn open(&mut self, word: &Word, open_terms: &mut usize) -> Result<Vec<Block>, LayerError> {
        let mut blocks = Vec::new();
        for term in &word.terms {
            blocks.extend(self.block_of(term, 0)?);
        }
        if let Some(prefix) = &word.prefix {
            let mut next = self.seek(prefix, 0)?;
            while let Some(block) = next.filter(|block| block.term().starts_with(prefix)) {
                if *open_terms + blocks.len() >= MAX_OPEN_TERMS {
                    return Err(too_many_terms(prefix));
                }
                self.work.spend(OPEN_TERM_STEPS)?;
                next = self.next_term(&block)?;
                blocks.push(block);
            }
        }
        *open_terms += blocks.len();
        Ok(blocks)
    }

    /// Counts the postings of a term without decoding them.
    pub fn count(&mut self, term: &[u8]) -> Result<u64, LayerError> {
        let mut count = 0_u64;
        let mut next = self.seek(term, 0)?;
        while let Some(block) = next.filter(|block| block.term() == term) {
            count = count.saturating_add(block.count());
            next = self.next_block()?;
        }
        Ok(count)
    }

    /// Moves to the first posting of the block's term from `target` on. Returns its number, or [`END`].
    #[inline]
    pub fn skip_to(&mut self, block: &mut Block, target: u64) -> Result<u64, LayerError> {
        if block.continues_after.is_some_and(|last| last < target) {
            let Some(later) = self.block_of(block.term(), target)? else {
                return Ok(END);
            };
            *block = later;
        }
        while block.number < target {
            self.work.spend(block.frequency)?;
            if !block.advance()? {
                return Ok(END);
            }
        }
        Ok(block.number)
    }

    fn next_term(&mut self, block: &Block) -> Result<Option<Block>, LayerError> {
        if block.continues_after.is_none() {
            return self.next_block();
        }
        // No term begins with another, so this lies between the term and the next one.
        self.seek(&[block.term(), &[u8::MAX]].concat(), 0)
    }

    fn block_of(&mut self, term: &[u8], number: u64) -> Result<Option<Block>, LayerError> {
        Ok(self
            .seek(term, number)?
            .filter(|block| block.term() == term))
    }

    fn seek(&mut self, term: &[u8], number: u64) -> Result<Option<Block>, LayerError> {
        let block = self.reader.seek(term, number)?;
        self.work
            .spend(SEEK_STEPS + block.as_ref().map_or(0, |block| block.frequency))?;
        Ok(block)
    }

    fn next_block(&mut self) -> Result<Option<Block>, LayerError> {
        let block = self.reader.next_block()?;
        self.work
            .spend(BLOCK_STEPS + block.as_ref().map_or(0, |block| block.frequency))?;
        Ok(block)
    }
}

fn too_many_terms(prefix: &[u8]) -> LayerError {
    let prefix = String::from_utf8_lossy(prefix);
    let text = format!(
        "with the prefix {prefix:?}, the `query` stands for more than {MAX_OPEN_TERMS} words; give a longer prefix"
    );
    LayerError::invalid(reason::LIMIT_REACHED, text)
}
