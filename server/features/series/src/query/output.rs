//! Collects a page, and decides where it ends: between two samples, rollups or series.

use calamus_host::service::layers::PAGE_BYTES;
use calamus_proto::v1::query_series_request::Resolution;
use calamus_proto::v1::{Series, SeriesLabel};
use calamus_replication::layer::LayerError;

use crate::budget::Budget;
use crate::store::summary::{self, Summary};
use crate::store::{Sample, labels};
use crate::time::{DAY_MS, HOUR_MS};

/// The most that these take, on the wire or in memory, without their texts.
const SAMPLE_BYTES: usize = 18;
const ROLLUP_BYTES: usize = 56;
const LABEL_BYTES: usize = size_of::<SeriesLabel>();
const SERIES_BYTES: usize = size_of::<Series>();

pub struct Output {
    pub series: Vec<Series>,
    pub budget: Budget,
    /// The first time of the current series that did not fit. All further input is ignored.
    pub stopped_at: Option<i64>,
    resolution: Resolution,
    items_left: u32,
    bytes: usize,
    has_advanced: bool,
    current: Series,
    /// The start of the open period, and its samples so far.
    period: Option<(i64, Summary)>,
}

impl Output {
    pub fn new(resolution: Resolution, limit: u32, budget: Budget) -> Output {
        Output {
            series: Vec::new(),
            budget,
            stopped_at: None,
            resolution,
            items_left: if limit == 0 { u32::MAX } else { limit },
            bytes: 0,
            has_advanced: false,
            current: Series::default(),
            period: None,
        }
    }

    pub fn is_for_labels(&self) -> bool {
        self.resolution == Resolution::Labels
    }

    /// The length of a period in milliseconds, if the page is for rollups.
    pub fn width(&self) -> Option<i64> {
        match self.resolution {
            Resolution::Hours => Some(HOUR_MS),
            Resolution::Days => Some(DAY_MS),
            _ => None,
        }
    }

    pub fn is_full(&self) -> bool {
        let has_worked_enough = self.has_advanced && self.budget.is_spent();
        self.items_left == 0 || self.bytes >= PAGE_BYTES || has_worked_enough
    }

    pub fn add_samples(&mut self, samples: &[Sample]) {
        if let Some(width) = self.width() {
            for (start, summary) in summary::by_period(samples, width) {
                self.add_summary(start, summary);
            }
            return;
        }
        for sample in samples {
            if !self.admit(sample.time) {
                return;
            }
            self.current.times_ms.push(sample.time);
            self.current.values.push(sample.value);
            self.count_item(SAMPLE_BYTES);
        }
    }

    /// Adds to the period that begins at `start`.
    pub fn add_summary(&mut self, start: i64, summary: Summary) {
        if let Some((open, so_far)) = &mut self.period
            && *open == start
        {
            so_far.add(summary);
            return;
        }
        self.end_period();
        if self.admit(start) {
            self.period = Some((start, summary));
        }
    }

    pub fn end_series(&mut self, stored_labels: &[u8]) -> Result<(), LayerError> {
        self.end_period();
        self.has_advanced = true;
        let mut series = std::mem::take(&mut self.current);
        if self.is_for_labels() {
            self.count_item(0);
        } else if series.times_ms.is_empty() && series.rollups.is_empty() {
            return Ok(());
        }
        for (name, value) in labels::read(stored_labels)? {
            let mut label = SeriesLabel::default();
            label.name = name.to_owned();
            label.value = value.to_owned();
            series.labels.push(label);
        }
        self.bytes += SERIES_BYTES + stored_labels.len() + series.labels.len() * LABEL_BYTES;
        self.series.push(series);
        Ok(())
    }

    /// Whether the page has space for the item at `time`. If not, the page stops there.
    fn admit(&mut self, time: i64) -> bool {
        if self.is_full() {
            self.stopped_at.get_or_insert(time);
            return false;
        }
        self.has_advanced = true;
        true
    }

    fn end_period(&mut self) {
        if let Some((start, summary)) = self.period.take()
            && summary.count > 0
        {
            self.current.rollups.push(summary.to_rollup(start));
            self.count_item(ROLLUP_BYTES);
        }
    }

    fn count_item(&mut self, bytes: usize) {
        self.items_left -= 1;
        self.bytes += bytes;
    }
}
