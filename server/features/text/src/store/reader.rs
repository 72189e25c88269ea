//! Reads the blocks of one segment, in their order.

use calamus_replication::layer::{LayerError, State};

use super::PostingSegment;
use super::chunk::{self, Block, Chunk, Header, malformed};
use crate::kind::TextIndex;

/// Finds the first chunk that has the given key or a later one.
type FindChunk<'a> = Box<dyn FnMut(&[u8]) -> Result<Option<Chunk>, LayerError> + 'a>;

/// A new reader is before the first block.
pub struct Reader<'a> {
    find: FindChunk<'a>,
    chunk: Chunk,
    /// Where the next block begins.
    offset: usize,
}

impl<'a> Reader<'a> {
    pub fn stored(
        state: &'a impl State,
        index: &TextIndex,
        segment: &PostingSegment,
    ) -> Result<Self, LayerError> {
        let mut cursor = super::cursor(state, index, segment.part()?)?;
        let id = segment.id.to_be_bytes();
        Ok(Self::new(Box::new(move |key| {
            if !cursor.seek(&[&id, key].concat())? || !cursor.key().starts_with(&id) {
                return Ok(None);
            }
            Ok(Some(Chunk {
                key: cursor.key()[id.len()..].to_vec(),
                blocks: cursor.value().to_vec()?.into(),
            }))
        })))
    }

    pub fn in_memory(chunks: Vec<Chunk>) -> Self {
        Self::new(Box::new(move |key| {
            let place = chunks.partition_point(|chunk| &chunk.key[..] < key);
            Ok(chunks.get(place).cloned())
        }))
    }

    fn new(find: FindChunk<'a>) -> Self {
        Reader {
            find,
            chunk: Chunk::default(),
            offset: 0,
        }
    }

    /// The block of `term` that would hold `number`, or else the first block of a later term.
    pub fn seek(&mut self, term: &[u8], number: u64) -> Result<Option<Block>, LayerError> {
        if !self.load(&chunk::key(term, number))? {
            return Ok(None);
        }
        loop {
            let header = self.pass_block()?;
            if &self.chunk.blocks[header.term.clone()] >= term {
                return Block::open(&self.chunk, header).map(Some);
            }
        }
    }

    /// The block after the one that it has last returned.
    pub fn next_block(&mut self) -> Result<Option<Block>, LayerError> {
        if self.offset == self.chunk.blocks.len() {
            let following_key = [&self.chunk.key[..], &[0]].concat();
            if !self.load(&following_key)? {
                return Ok(None);
            }
        }
        let header = self.pass_block()?;
        Block::open(&self.chunk, header).map(Some)
    }

    /// The key of that block's chunk.
    pub fn chunk_key(&self) -> &[u8] {
        &self.chunk.key
    }

    fn load(&mut self, key: &[u8]) -> Result<bool, LayerError> {
        let Some(chunk) = (self.find)(key)? else {
            return Ok(false);
        };
        self.chunk = chunk;
        self.offset = 0;
        Ok(true)
    }

    fn pass_block(&mut self) -> Result<Header, LayerError> {
        let header = Header::read(&self.chunk.blocks, self.offset).ok_or_else(malformed)?;
        self.offset = header.postings.end;
        Ok(header)
    }
}
