//! Remote read, with plain samples. The protocol has no pages, so the whole answer is built in
//! memory, from one snapshot.

use std::sync::Arc;

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_host::port::post::Posted;
use calamus_host::service::layers::PAGE_BYTES;
use calamus_host::service::memory::error_of;
use calamus_host::service::{Reply, reply, require_range};
use calamus_memory::{Account, Meter};
use calamus_proto::v1::{Consistency, LabelMatcher, QuerySeriesRequest, Series, SeriesSelection};
use calamus_replication::error::{TxnError, reason};
use prost::Message;
use tokio::sync::oneshot;
use tonic::Request;

use super::http::MAX_READ_BYTES;
use super::{Remote, wire};
use crate::budget::Budget;
use crate::pattern::Dialect;
use crate::query;
use crate::selection::Selection;
use crate::slow_steps::SlowSteps;

const MAX_QUERIES: usize = 16;
const MAX_ANSWER_BYTES: usize = 64 << 20;
/// Bounds the work of a read that looks at many series, and finds little.
const MAX_PAGES: usize = 256;
/// What an encoded sample takes at a usual time.
const SAMPLE_BYTES: usize = 18;
/// An answer is collected, encoded and compressed.
const COPIES: usize = 3;
const PAGE_MEMORY_BYTES: usize = 2 * PAGE_BYTES;

impl Remote {
    pub(super) async fn read(self, request: Request<Posted>) -> Reply<Bytes> {
        require_range(&request, &request.get_ref().name, None)?;
        reply(self.answer(request).await)
    }

    async fn answer(&self, request: Request<Posted>) -> Result<Bytes, TxnError> {
        let node = &self.calls.node;
        let account = Account::of(&request);
        let _request_memory = wire::reserve(&account, &request.get_ref().body, MAX_READ_BYTES)?;
        let queries = Arc::new(queries_of(request.get_ref())?);
        let is_recent_enough = node.meet_age_limit(request.metadata()).await?;
        let consistency = if is_recent_enough {
            Consistency::Local
        } else {
            Consistency::Linearizable
        };
        node.read(consistency).await?;

        // No snapshot and no part of an answer is held during the wait for memory.
        let mut wanted_bytes = PAGE_MEMORY_BYTES;
        loop {
            let memory = account.reserve(wanted_bytes).await.map_err(error_of)?;
            let (caller, _is_waiting) = oneshot::channel();
            let mut builder = Builder {
                caller,
                meter: Meter::new(account.clone(), memory),
                dialect: dialect_of(&request),
                bytes: 0,
                pages: 0,
                slow_steps: SlowSteps::default(),
            };
            let state = node.engine().read();
            let queries = queries.clone();
            let build = move || (builder.body(&state, &queries), builder.meter);
            let (body, meter) = self.calls.reads.run(build).await?;
            if let Some(body) = body? {
                account.queue(meter.finish(), || body.len());
                return Ok(body);
            }
            let needed_bytes = meter.peak_bytes();
            wanted_bytes = account
                .largest_answer()
                .clamp(needed_bytes, 2 * needed_bytes);
        }
    }
}

fn dialect_of(request: &Request<Posted>) -> Dialect {
    match request.metadata().get("user-agent") {
        Some(agent) if agent.as_bytes().starts_with(b"Prometheus/2.") => Dialect::Prometheus2,
        _ => Dialect::Prometheus3,
    }
}

fn queries_of(posted: &Posted) -> Result<Vec<SeriesSelection>, TxnError> {
    let encoded = wire::decompress(&posted.body)?;
    let request = wire::ReadRequest::decode(&encoded[..]).map_err(wire::malformed)?;
    let accepted = &request.accepted_answers;
    if !accepted.is_empty() && !accepted.contains(&wire::SAMPLES_ANSWER) {
        let text = "accepted_response_types: only SAMPLES is served; add it to the list";
        return Err(TxnError::invalid(reason::BAD_QUERY, text));
    }
    if request.queries.len() > MAX_QUERIES {
        let text = format!("queries: there are more than {MAX_QUERIES}; split the request");
        return Err(TxnError::invalid(reason::BAD_QUERY, text));
    }
    let translate = |query| translate(&posted.name, query);
    Ok(request.queries.into_iter().map(translate).collect())
}

fn translate(collection: &str, query: wire::Query) -> SeriesSelection {
    let mut selection = SeriesSelection::default();
    selection.collection = collection.to_owned();
    selection.start_ms = Some(query.first_ms);
    // For Prometheus, a span that ends before its start is empty, and no error.
    selection.end_ms = Some(query.last_ms.saturating_add(1).max(query.first_ms));
    for given in query.matchers {
        let mut matcher = LabelMatcher::default();
        matcher.name = given.name;
        matcher.operator = given.operator;
        matcher.value = given.value;
        selection.matchers.push(matcher);
    }
    selection
}

/// Builds an answer within the limits.
struct Builder {
    /// It is closed once the call has been cancelled. Nothing is sent on it.
    caller: oneshot::Sender<()>,
    meter: Meter,
    dialect: Dialect,
    bytes: usize,
    pages: usize,
    /// The queries of a request share one limit.
    slow_steps: SlowSteps,
}

impl Builder {
    /// `None` if the memory for it is not free now.
    fn body(
        &mut self,
        state: &ReadTxn,
        queries: &[SeriesSelection],
    ) -> Result<Option<Bytes>, TxnError> {
        let mut results = Vec::new();
        for query in queries {
            let Some(mut series) = self.all_pages(state, query)? else {
                return Ok(None);
            };
            series.sort_unstable_by(|a, b| label_pairs(a).cmp(label_pairs(b)));
            results.push(wire::QueryResult { series });
        }
        let encoded = wire::ReadResponse { results }.encode_to_vec();
        let compressed = snap::raw::Encoder::new().compress_vec(&encoded);
        Ok(Some(
            compressed.expect("an answer is far below 4 GiB").into(),
        ))
    }

    fn all_pages(
        &mut self,
        state: &ReadTxn,
        given: &SeriesSelection,
    ) -> Result<Option<Vec<wire::Series>>, TxnError> {
        let mut selection = Selection::new(Some(given), self.dialect)?;
        selection.slow_steps = self.slow_steps;
        let mut query = QuerySeriesRequest::default();
        let mut all = Vec::new();
        loop {
            if self.caller.is_closed() {
                let text = "the caller has cancelled the read";
                return Err(TxnError::not_committed(reason::TIMEOUT, text));
            }
            let page = query::page_of(state, &mut selection, &query, Budget::PAGE)?;
            self.count_page(page.series.iter().map(bytes_of).sum())?;
            if !self.meter.cover(PAGE_MEMORY_BYTES + COPIES * self.bytes) {
                return Ok(None);
            }
            for series in page.series {
                join(&mut all, series);
            }
            if page.next_page.is_empty() {
                self.slow_steps = selection.slow_steps;
                return Ok(Some(all));
            }
            query.page = page.next_page;
        }
    }

    fn count_page(&mut self, bytes: usize) -> Result<(), TxnError> {
        self.bytes += bytes;
        self.pages += 1;
        let why = if self.bytes > MAX_ANSWER_BYTES {
            format!("the answer has more than {} MiB", MAX_ANSWER_BYTES >> 20)
        } else if self.pages > MAX_PAGES {
            format!("the read needs the work of more than {MAX_PAGES} pages")
        } else {
            return Ok(());
        };
        let text = format!("{why}; add a condition with `=`, or ask for a shorter time");
        Err(TxnError::invalid(reason::RESULT_TOO_LARGE, text))
    }
}

fn bytes_of(series: &Series) -> usize {
    let text_bytes: usize = series.labels.iter().map(Message::encoded_len).sum();
    let label_bytes = text_bytes + size_of_val(&series.labels[..]);
    size_of::<wire::Series>() + label_bytes + SAMPLE_BYTES * series.values.len()
}

fn label_pairs(series: &wire::Series) -> impl Iterator<Item = (&String, &String)> {
    series
        .labels
        .iter()
        .map(|label| (&label.name, &label.value))
}

/// Adds a series of a page, which may continue the last one.
fn join(all: &mut Vec<wire::Series>, series: Series) {
    let pairs = series.times_ms.into_iter().zip(series.values);
    let samples = pairs.map(|(time_ms, value)| wire::Sample {
        value_bits: value.to_bits(),
        time_ms,
    });
    match all.last_mut() {
        Some(last) if last.labels == series.labels => last.samples.extend(samples),
        _ => all.push(wire::Series {
            labels: series.labels,
            samples: samples.collect(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::Fuzz;
    use calamus_memory::Reservation;

    use super::*;
    use crate::tests::leader::{EVER, Leader, select, series};

    #[test]
    fn a_read_ends_when_its_caller_has_gone() {
        let mut leader = Leader::new();
        let one = series(&[("n", "0")], [(0, 1.0)]);
        leader.append(vec![one]).unwrap();
        let (caller, is_waiting) = oneshot::channel();
        let account = Account::of(&Request::new(()));
        let mut builder = Builder {
            caller,
            meter: Meter::new(account, Reservation::default()),
            dialect: Dialect::Prometheus3,
            bytes: 0,
            pages: 0,
            slow_steps: SlowSteps::default(),
        };
        let state = leader.rig.read();
        let queries = [select(&[], EVER)];

        builder.body(&state, &queries).unwrap();
        drop(is_waiting);
        builder.body(&state, &queries).unwrap_err();
        assert_eq!(builder.pages, 1);
    }

    /// The input is a decompressed request. Each accepted query has a span of valid times.
    #[test]
    fn fuzz_remote_read() {
        let matcher = |operator| wire::Matcher {
            operator,
            name: "host".to_owned(),
            value: "a.*".to_owned(),
        };
        let sample = wire::ReadRequest {
            queries: vec![wire::Query {
                first_ms: 1,
                last_ms: i64::MAX,
                matchers: (0..4).map(matcher).collect(),
            }],
            accepted_answers: vec![1, wire::SAMPLES_ANSWER],
        };
        let fuzz = Fuzz::new([sample.encode_to_vec()]).max_bytes(4096);
        let fuzz = fuzz.memory_bytes(16 * crate::limits::MAX_REGEX_BYTES);
        fuzz.mutations(300).run(|request| {
            let body = snap::raw::Encoder::new().compress_vec(request).unwrap();
            let posted = Posted {
                name: "metrics".to_owned(),
                body: body.into(),
            };
            for query in queries_of(&posted).ok()? {
                let times = Selection::new(Some(&query), Dialect::Prometheus2)
                    .ok()?
                    .times;
                let all = crate::time::ALL_TIMES;
                assert!([all.start, times.start, times.end, all.end].is_sorted());
            }
            Some(())
        });
    }
}
