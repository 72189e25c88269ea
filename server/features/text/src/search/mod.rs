//! Answers a query, from a snapshot or inside a transaction.
//!
//! 1. `tidy` and `query` parse it.
//! 2. Each segment is a `source`. So is the tail, once the query's terms in it are folded in memory.
//! 3. A first pass counts the documents of each phrase, which its score depends on.
//! 4. In a second pass a `matcher` finds the matches, and `rank` keeps the best.
//! 5. Only those are looked up in the tree.

mod matcher;
pub mod query;
mod rank;
mod source;
mod tidy;

use calamus_engine::ReadTxn;
use calamus_host::service::layers::PAGE_BYTES;
use calamus_indexing::{Work, survey};
use calamus_proto::v1::{Entry, TextMatch, TextMatches, TextQuery};
use calamus_replication::error::reason;
use calamus_replication::layer::{LayerError, LayerTxn, State};

use self::matcher::{ConditionMatcher, Matcher, PhraseMatcher};
use self::query::{Phrase, Query};
use self::rank::{Best, Bm25};
use self::source::{END, Source};
use crate::document::stride;
use crate::kind::{TextIndex, older_analysis};
use crate::store::live::Live;
use crate::store::reader::Reader;
use crate::store::tail::Portion;
use crate::store::{self, KEYS, NUMBERS, PostingSegment, Record, TAIL, Totals};
use crate::write;

const DEFAULT_LIMIT: u32 = 10;
const MAX_LIMIT: u32 = 1000;
const MAX_OFFSET: u32 = 10_000;
/// So much of the tail is in memory at a time.
const PORTION_BYTES: u64 = 256 << 10;
/// The work of passing over the tail, for a query of a few words. It grows with their logarithm.
const TAIL_BYTES_PER_STEP: u64 = 4;
/// The work of analysing a word of the query, and of keeping a match among the best.
const WORD_STEPS: u64 = 150;
const KEPT_MATCH_STEPS: u64 = 4;

pub fn on_snapshot(state: &ReadTxn, request: &TextQuery) -> Result<TextMatches, LayerError> {
    run(state, request, &Work::on_snapshot(), &mut 0)
}

/// A search that has run out of work mainly because of the tail may be tried again after the fold.
pub fn in_transaction(
    txn: &LayerTxn<'_>,
    request: &TextQuery,
    work: &Work,
) -> Result<TextMatches, LayerError> {
    let mut tail_steps = 0;
    let found = run(txn.state(), request, work, &mut tail_steps);
    if work.is_exhausted() && tail_steps > work.spent() / 2 {
        let index = TextIndex::ready(txn.state(), &request.tree, &request.index)?;
        let mut tail = store::cursor(txn.state(), &index, TAIL)?;
        // No fold can take what this transaction has written itself.
        if tail.first()? && tail.version() != txn.id() {
            return Err(write::behind(txn, &index));
        }
    }
    found
}

/// Sets `tail_steps` to the part of the work that the tail has taken, also if it fails.
fn run(
    state: &impl State,
    request: &TextQuery,
    work: &Work,
    tail_steps: &mut u64,
) -> Result<TextMatches, LayerError> {
    let bad_query = |text| LayerError::invalid(reason::BAD_QUERY, text);
    let index = TextIndex::ready(state, &request.tree, &request.index)?;
    let mut best = Best::new(wanted_matches(request).map_err(bad_query)?);
    let query =
        Query::parse(&index.definition, index.version(), &request.query).map_err(bad_query)?;
    work.spend(tidy::parsing_steps(&request.query) + query.words() * WORD_STEPS)?;

    let mut sources = segments(state, &index, work)?;
    let before_tail = work.spent();
    let portions = portions_of_tail(state, &index, &query, work);
    *tail_steps = work.spent() - before_tail;
    sources.extend(portions?);
    let mut search = Search {
        sources,
        live: Live::new(state, &index),
        stride: stride(&index.definition),
    };

    let mut counts = Vec::new();
    for phrase in &query.phrases {
        counts.push(search.count(phrase)?);
    }
    let documents = store::count(state, &index, KEYS)?;
    let words = Totals::load(state, &index)?.words;
    search.rank(&query, &Bm25::new(documents, words, &counts), &mut best)?;
    let mut found = page(state, &index, request, best, work)?;

    if let Some(flaw) = query.flaw {
        found.warnings.push(format!(
            "the query was taken as plain words, because it {flaw}"
        ));
    }
    if !request.query.is_ascii() {
        found.warnings.extend(older_analysis(&index));
    }
    if found.total == 0 {
        let gaps = survey::gaps(state, &index, |_| true, survey::QUERY_STEPS, work)?;
        let evident = gaps.into_iter().filter(|gap| gap.is_evident);
        found.warnings.extend(evident.map(|gap| gap.warning));
    }
    Ok(found)
}

fn wanted_matches(request: &TextQuery) -> Result<usize, String> {
    let TextQuery { limit, offset, .. } = *request;
    if limit > MAX_LIMIT {
        return Err(format!(
            "the `limit` is {limit}; give at most {MAX_LIMIT}, and an `offset` for further matches"
        ));
    }
    if offset > MAX_OFFSET {
        return Err(format!(
            "the `offset` is {offset}; give at most {MAX_OFFSET}, or narrow the query"
        ));
    }
    let limit = if limit == 0 { DEFAULT_LIMIT } else { limit };
    Ok((offset + limit) as usize)
}

fn segments<'a>(
    state: &'a impl State,
    index: &TextIndex,
    work: &'a Work,
) -> Result<Vec<Source<'a>>, LayerError> {
    let mut sources = Vec::new();
    for segment in PostingSegment::all(state, index)? {
        let reader = Reader::stored(state, index, &segment)?;
        sources.push(Source::new(reader, work, segment.dead > 0));
    }
    Ok(sources)
}

fn portions_of_tail<'a>(
    state: &impl State,
    index: &TextIndex,
    query: &Query,
    work: &'a Work,
) -> Result<Vec<Source<'a>>, LayerError> {
    let comparisons = u64::from(query.words().max(2).ilog2());
    work.spend(Totals::load(state, index)?.tail_bytes * comparisons / TAIL_BYTES_PER_STEP)?;
    let mut sources = Vec::new();
    let is_wanted = query.term_filter();
    let mut tail = store::cursor(state, index, TAIL)?;
    while let Some(portion) = Portion::read(&mut tail, PORTION_BYTES)? {
        let inverted = portion.invert(stride(&index.definition), &is_wanted, work.left());
        // This fails if any documents were left out.
        work.spend(inverted.steps)?;
        sources.push(Source::new(Reader::in_memory(inverted.chunks), work, false));
    }
    Ok(sources)
}

struct Search<'a, S> {
    sources: Vec<Source<'a>>,
    live: Live<'a, S>,
    stride: u64,
}

impl<S: State> Search<'_, S> {
    /// The number of documents that have a phrase.
    fn count(&mut self, phrase: &Phrase) -> Result<u64, LayerError> {
        let mut count = 0_u64;
        for source in &mut self.sources {
            let mut in_source = 0;
            if let Some(term) = phrase.only_term()
                && !source.has_dead
            {
                in_source = source.count(term)?;
            } else {
                let matcher = PhraseMatcher::open(phrase, self.stride, source, &mut 0)?;
                visit_matches(matcher, source, &mut self.live, |_, _| in_source += 1)?;
            }
            count = count.saturating_add(in_source);
        }
        Ok(count)
    }

    fn rank(&mut self, query: &Query, formula: &Bm25, best: &mut Best) -> Result<(), LayerError> {
        let score_phrase =
            |place, phrase: &PhraseMatcher| formula.score(place, phrase.frequency, phrase.length());
        for source in &mut self.sources {
            let mut open_terms = 0;
            let matcher = ConditionMatcher::open(&query.condition, &mut |place| {
                PhraseMatcher::open(&query.phrases[place], self.stride, source, &mut open_terms)
            })?;
            visit_matches(matcher, source, &mut self.live, |number, matcher| {
                best.offer(number, matcher.score(&score_phrase));
            })?;
        }
        Ok(())
    }
}

/// Calls `visit` at each match that is not deleted.
fn visit_matches<M: Matcher>(
    mut matcher: M,
    source: &mut Source<'_>,
    live: &mut Live<'_, impl State>,
    mut visit: impl FnMut(u64, &M),
) -> Result<(), LayerError> {
    let mut number = matcher.seek(source, 1)?;
    while number != END {
        if !source.has_dead || live.contains(number)? {
            visit(number, &matcher);
        }
        number = matcher.seek(source, number + 1)?;
    }
    Ok(())
}

fn page(
    state: &impl State,
    index: &TextIndex,
    request: &TextQuery,
    best: Best,
    work: &Work,
) -> Result<TextMatches, LayerError> {
    let differs = || {
        let text = format!(
            "{index} differs from its tree, which is a bug; drop the index, and create it again"
        );
        LayerError::invalid(reason::STORAGE, text)
    };
    let numbers = index.part(NUMBERS);
    let mut page = TextMatches::default();
    page.total = best.total;
    let mut bytes = 0;
    work.spend(best.total.min(request.offset.into()) * KEPT_MATCH_STEPS)?;
    for (number, score) in best.into_sorted().skip(request.offset as usize) {
        let key = state
            .value(&numbers, &number.to_be_bytes())?
            .ok_or_else(differs)?;
        work.spend_on_value(key.len())?;
        let mut entry = Entry {
            key: key.into(),
            ..Entry::default()
        };
        if !request.keys_only {
            let stored = state.get(&request.tree, &entry.key)?.ok_or_else(differs)?;
            work.spend_on_value(stored.value.len())?;
            entry.value = stored.value.to_vec()?.into();
            entry.version = stored.version.0;
        }
        bytes += entry.key.len() + entry.value.len();
        if bytes > PAGE_BYTES && !page.matches.is_empty() {
            break;
        }
        let mut found = TextMatch::default();
        found.entry = Some(entry);
        found.score = score;
        page.matches.push(found);
    }
    Ok(page)
}
