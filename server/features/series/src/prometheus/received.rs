//! Turns a remote write into appends. The layer refuses a whole append for one invalid series, so
//! such series are left out here.

use calamus_client::Series as ClientSeries;
use calamus_host::access::rights::quote;
use calamus_proto::v1::{AppendSamplesRequest, Series, SeriesLabel};
use calamus_replication::error::{TxnError, reason};
use prost::Message;

use super::tally::Tally;
use super::wire::{self, malformed, next_entry};
use crate::layer;
use crate::limits::{MAX_APPEND_SAMPLES, MAX_LABELS};
use crate::precheck::check_labels;
use crate::time::ALL_TIMES;

/// An append ends with the series that reaches one of these. Other writers wait for it, and new
/// series are costly.
const PART_SERIES: usize = 2_000;
/// Each label of a new series may change a page of its own, and a transaction may change 8,192.
const PART_LABELS: usize = 5_000;
const PART_MEMORY_BYTES: usize = 2 << 20;

/// Says why a valid series cannot be stored, if so. Its labels are sorted.
pub type Objection<'a> = &'a dyn Fn(&[SeriesLabel]) -> Result<Option<String>, TxnError>;

#[derive(Default)]
pub struct Received {
    pub appends: Vec<layer::Request>,
    /// The samples of the appends count as stored.
    pub tally: Tally,
    /// The first series that was left out, and why.
    pub refusal: Option<String>,
}

impl Received {
    /// # Errors
    /// If the request is malformed, or has too many samples.
    pub fn decode(
        collection: &str,
        mut request: &[u8],
        objection: Objection<'_>,
    ) -> Result<Received, TxnError> {
        let mut received = Received::default();
        let mut part = Vec::new();
        let mut part_bytes = 0;
        let mut part_labels = 0;
        while let Some((field, entry)) = next_entry(&mut request)? {
            received.tally.metadata += u64::from(field == wire::METADATA);
            if field != wire::SERIES {
                continue;
            }
            let Some(series) = received.accept(entry, objection)? else {
                continue;
            };
            part_bytes += entry.len() + size_of_val(&series.labels[..]);
            part_labels += series.labels.len() + 1;
            part.push(series);
            if part.len() == PART_SERIES
                || part_bytes >= PART_MEMORY_BYTES
                || part_labels >= PART_LABELS
            {
                received.add_append(collection, std::mem::take(&mut part));
                part_labels = 0;
                part_bytes = 0;
            }
        }
        if !part.is_empty() {
            received.add_append(collection, part);
        }
        Ok(received)
    }

    fn add_append(&mut self, collection: &str, series: Vec<Series>) {
        let mut append = AppendSamplesRequest::default();
        append.collection = collection.to_owned();
        append.series = series;
        self.appends.push(layer::Request::append(append));
    }

    /// Counts a series, and returns it if it has samples that can be stored.
    fn accept(
        &mut self,
        encoded: &[u8],
        objection: Objection<'_>,
    ) -> Result<Option<Series>, TxnError> {
        let (mut series, fault) = self.read_series(encoded)?;
        let samples = series.values.len() as u64;
        if samples == 0 {
            return Ok(None);
        }
        series.labels.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let fault = match fault.or_else(|| check(&series).err()) {
            None => objection(&series.labels)?,
            fault => fault,
        };
        let Some(why) = fault else {
            self.tally.stored += samples;
            return Ok(Some(series));
        };
        self.tally.refused += samples;
        self.refusal
            .get_or_insert_with(|| format!("{}: {why}", name_of(&series)));
        Ok(None)
    }

    /// Returns the series, and why it lacks some of its labels, if it does.
    fn read_series(&mut self, mut encoded: &[u8]) -> Result<(Series, Option<String>), TxnError> {
        let earlier_samples = (self.tally.stored + self.tally.refused) as usize;
        let mut series = Series::default();
        let mut fault = None;
        while let Some((field, entry)) = next_entry(&mut encoded)? {
            match field {
                wire::LABEL if fault.is_some() => {}
                wire::LABEL if series.labels.len() == MAX_LABELS => {
                    fault = Some(format!("it has more than {MAX_LABELS} labels"));
                }
                wire::LABEL => match SeriesLabel::decode(entry) {
                    Ok(label) => series.labels.push(label),
                    Err(_) => fault = Some("a label is malformed, or not UTF-8".to_owned()),
                },
                wire::SAMPLE if earlier_samples + series.values.len() == MAX_APPEND_SAMPLES => {
                    let text = format!(
                        "the request has more than {MAX_APPEND_SAMPLES} samples; lower max_samples_per_send"
                    );
                    return Err(TxnError::invalid(reason::TXN_TOO_LARGE, text));
                }
                wire::SAMPLE => {
                    let sample = wire::Sample::decode(entry).map_err(malformed)?;
                    series.times_ms.push(sample.time_ms);
                    series.values.push(f64::from_bits(sample.value_bits));
                }
                wire::EXEMPLAR => self.tally.exemplars += 1,
                wire::HISTOGRAM => self.tally.histograms += 1,
                _ => {}
            }
        }
        Ok((series, fault))
    }
}

fn check(series: &Series) -> Result<(), String> {
    if series.labels.iter().all(|label| label.value.is_empty()) {
        return Err("it has no labels".to_owned());
    }
    check_labels(
        series
            .labels
            .iter()
            .map(|label| (&label.name, &label.value)),
    )?;
    match series
        .times_ms
        .iter()
        .find(|time| !ALL_TIMES.contains(time))
    {
        Some(time) => Err(format!("the time {time} ms is not in the years 0 to 9999")),
        None => Ok(()),
    }
}

fn name_of(series: &Series) -> String {
    let is_name = |label: &&SeriesLabel| label.name == ClientSeries::NAME_LABEL;
    match series.labels.iter().find(is_name) {
        Some(label) => format!("a series named {}", quote(label.value.as_bytes())),
        None => "a series without a name".to_owned(),
    }
}
