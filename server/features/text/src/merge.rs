//! Merges adjacent segments, and leaves out their deleted documents.
//!
//! A segment is merged with all later ones once those are four times as large. So the number of
//! segments, and the number of times that a posting is copied, grow with the logarithm of the index.

use calamus_replication::layer::{LayerError, LayerTxn, State};

use crate::kind::TextIndex;
use crate::store::chunk::{Block, Writer};
use crate::store::live::Live;
use crate::store::reader::Reader;
use crate::store::{Agenda, LANES, Merge, PostingSegment, SEGMENTS};

const GROWTH: u64 = 4;
/// Smaller segments count as this large, so that there are only a few of them.
const SMALL_BYTES: u64 = 16 << 10;
/// A segment is written again once it has a dead document for so many live ones.
const LIVE_PER_DEAD: u64 = 3;
/// To choose and open a block takes about as long as to copy so many bytes.
const BLOCK_COST_BYTES: u64 = 48;

/// Adds a merge to the agenda, if one is due among the segments after those of the running merges.
/// `has_space` tells whether so many further bytes may be stored.
pub fn plan(agenda: &mut Agenda, segments: &[PostingSegment], has_space: impl Fn(u64) -> bool) {
    let lane = agenda.merges.len() + 1;
    if lane >= LANES.len() {
        return;
    }
    let taken_up_to = agenda
        .merges
        .last()
        .map_or(0, |merge| merge.output.last_number);
    let taken = segments.partition_point(|segment| segment.last_number <= taken_up_to);
    let inputs = choose(&segments[taken..], has_space);
    let (Some(first), Some(last)) = (inputs.first(), inputs.last()) else {
        return;
    };
    agenda.last_segment_id += 1;
    let output = PostingSegment {
        id: agenda.last_segment_id,
        lane: lane as u32,
        last_number: last.last_number,
        live: live_documents(inputs),
        ..PostingSegment::default()
    };
    agenda.merges.push(Merge {
        first_input: first.last_number,
        output,
        ..Merge::default()
    });
}

fn choose(segments: &[PostingSegment], has_space: impl Fn(u64) -> bool) -> &[PostingSegment] {
    let fits = |inputs: &[PostingSegment]| has_space(inputs.iter().map(live_bytes).sum());
    let weight = |segment: &PostingSegment| segment.bytes.max(SMALL_BYTES);
    let mut later_weight: u64 = segments.iter().map(weight).sum();
    for (place, segment) in segments.iter().enumerate() {
        later_weight -= weight(segment);
        if later_weight / GROWTH >= weight(segment) && fits(&segments[place..]) {
            return &segments[place..];
        }
        if segment.dead >= segment.live.div_ceil(LIVE_PER_DEAD) {
            return &segments[place..=place];
        }
    }
    &[]
}

/// About the size of a segment without its deleted documents.
fn live_bytes(segment: &PostingSegment) -> u64 {
    let documents = (segment.live + segment.dead).max(1);
    segment.bytes.div_ceil(documents) * segment.live
}

fn live_documents(segments: &[PostingSegment]) -> u64 {
    segments.iter().map(|segment| segment.live).sum()
}

/// Lets the last merge of the agenda read about `step_bytes`. Returns whether it has written postings.
pub fn advance(
    txn: &mut LayerTxn<'_>,
    index: &TextIndex,
    agenda: &mut Agenda,
    segments: Vec<PostingSegment>,
    step_bytes: u64,
) -> Result<bool, LayerError> {
    let Some(mut merge) = agenda.merges.pop() else {
        return Ok(false);
    };
    let range = merge.first_input..=merge.output.last_number;
    let mut inputs = segments;
    inputs.retain(|segment| range.contains(&segment.last_number));

    let mut writer = Writer::default();
    let next = copy(txn.state(), index, &merge, &inputs, &mut writer, step_bytes)?;
    let chunks = writer.finish();
    merge.output.append(txn, index, &chunks)?;
    if let Some(block) = next {
        merge.next_term = block.term().to_vec();
        merge.next_number = block.number;
        agenda.merges.push(merge);
    } else {
        replace(txn, index, agenda, &inputs, merge.output)?;
    }
    Ok(!chunks.is_empty())
}

fn replace(
    txn: &mut LayerTxn<'_>,
    index: &TextIndex,
    agenda: &mut Agenda,
    inputs: &[PostingSegment],
    mut output: PostingSegment,
) -> Result<(), LayerError> {
    for input in inputs {
        txn.delete(&index.part(SEGMENTS), &input.last_number.to_be_bytes())?;
        agenda.retired.push(*input);
    }
    let live_at_start = output.live;
    output.live = live_documents(inputs);
    output.dead = live_at_start.saturating_sub(output.live);
    if output.live == 0 {
        agenda.retired.push(output);
        return Ok(());
    }
    output.save(txn, index)
}

/// A segment that has postings left to copy.
struct Input<'a> {
    reader: Reader<'a>,
    block: Block,
    has_dead: bool,
}

/// Copies whole blocks, and returns the first one that is left.
fn copy(
    state: &impl State,
    index: &TextIndex,
    merge: &Merge,
    segments: &[PostingSegment],
    writer: &mut Writer,
    step_bytes: u64,
) -> Result<Option<Block>, LayerError> {
    let mut inputs = Vec::new();
    for segment in segments.iter().filter(|segment| segment.live > 0) {
        inputs.extend(Input::resume(state, index, segment, merge)?);
    }
    let mut live = Live::new(state, index);
    let mut read_bytes = 0;
    // Among equal terms this takes the first input, which has the lowest numbers.
    while let Some(place) = (0..inputs.len()).min_by_key(|place| inputs[*place].block.term()) {
        if read_bytes >= step_bytes {
            return Ok(Some(inputs.remove(place).block));
        }
        let input = &mut inputs[place];
        read_bytes += input.block.size_bytes() as u64 + BLOCK_COST_BYTES;
        input.copy_block(&mut live, writer)?;
        if let Some(block) = input.reader.next_block()? {
            input.block = block;
        } else {
            inputs.remove(place);
        }
    }
    Ok(None)
}

impl<'a> Input<'a> {
    fn resume(
        state: &'a impl State,
        index: &TextIndex,
        segment: &PostingSegment,
        merge: &Merge,
    ) -> Result<Option<Self>, LayerError> {
        let mut reader = Reader::stored(state, index, segment)?;
        let mut next = reader.seek(&merge.next_term, merge.next_number)?;
        if let Some(block) = &next
            && block.term() == merge.next_term
            && block.number < merge.next_number
        {
            next = reader.next_block()?;
        }
        let has_dead = segment.dead > 0;
        Ok(next.map(|block| Input {
            reader,
            block,
            has_dead,
        }))
    }

    fn copy_block(
        &mut self,
        live: &mut Live<'_, impl State>,
        writer: &mut Writer,
    ) -> Result<(), LayerError> {
        let block = &mut self.block;
        loop {
            if !self.has_dead || live.contains(block.number)? {
                writer.push(block.term(), block.number, block.length, block.positions());
            }
            if !block.advance()? {
                return Ok(());
            }
        }
    }
}
