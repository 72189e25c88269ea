//! Which series and times a query or a delete concerns.

use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use calamus_proto::v1::{self, label_matcher::Operator, query_series_request};

use super::samples::Series;
use crate::model::key_range::copy;

/// Series and a span of time: `Selection::named("temperature").equal("room", "attic").times(start..)`.
/// All conditions must hold. A missing label counts as empty.
#[derive(Clone, Debug, PartialEq)]
#[must_use]
pub struct Selection(v1::SeriesSelection);

/// What a query returns of each series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Resolution {
    /// Its samples.
    Samples,
    /// A rollup for each hour that begins in the selected time.
    Hours,
    /// A rollup for each day that begins in the selected time.
    Days,
    /// Only its labels, whatever its times.
    Labels,
}

/// A query of time series. It converts from a [`Selection`], and then returns all its samples.
#[derive(Clone, Debug, PartialEq)]
#[must_use]
pub struct SeriesQuery {
    selection: Selection,
    resolution: Resolution,
    pub(super) limit: Option<u64>,
    page: Bytes,
}

impl Selection {
    /// All series at all times.
    pub fn all() -> Selection {
        Selection(v1::SeriesSelection::default())
    }

    /// The series that have this value in the label [`Series::NAME_LABEL`].
    pub fn named(name: impl Into<String>) -> Selection {
        Selection::all().equal(Series::NAME_LABEL, name)
    }

    /// Keeps the series whose label has this value.
    pub fn equal(self, label: impl Into<String>, value: impl Into<String>) -> Selection {
        self.with(label.into(), Operator::Equal, value.into())
    }

    /// Keeps the series whose label has another value.
    pub fn not_equal(self, label: impl Into<String>, value: impl Into<String>) -> Selection {
        self.with(label.into(), Operator::NotEqual, value.into())
    }

    /// Keeps the series whose whole label matches a regular expression.
    pub fn matches(self, label: impl Into<String>, pattern: impl Into<String>) -> Selection {
        self.with(label.into(), Operator::Matches, pattern.into())
    }

    /// Keeps the series that [`Selection::matches`] would leave out.
    pub fn not_matches(self, label: impl Into<String>, pattern: impl Into<String>) -> Selection {
        self.with(label.into(), Operator::NotMatches, pattern.into())
    }

    /// Keeps these times, in milliseconds since 1970.
    pub fn times(mut self, range_ms: impl RangeBounds<i64>) -> Selection {
        self.0.start_ms = match range_ms.start_bound() {
            Bound::Included(&start) => Some(start),
            Bound::Excluded(before) => Some(before.saturating_add(1)),
            Bound::Unbounded => None,
        };
        self.0.end_ms = match range_ms.end_bound() {
            Bound::Included(last) => last.checked_add(1),
            Bound::Excluded(&end) => Some(end),
            Bound::Unbounded => None,
        };
        self
    }

    /// Makes a query that returns the selection in this form.
    pub fn resolution(self, resolution: Resolution) -> SeriesQuery {
        SeriesQuery {
            selection: self,
            resolution,
            limit: None,
            page: Bytes::new(),
        }
    }

    fn with(mut self, label: String, operator: Operator, value: String) -> Selection {
        let mut matcher = v1::LabelMatcher::default();
        matcher.name = label;
        matcher.operator = operator.into();
        matcher.value = value;
        self.0.matchers.push(matcher);
        self
    }

    pub(super) fn message(mut self, collection: &str) -> v1::SeriesSelection {
        self.0.collection = collection.to_owned();
        self.0
    }
}

/// The message's collection is ignored.
#[doc(hidden)]
impl From<v1::SeriesSelection> for Selection {
    fn from(message: v1::SeriesSelection) -> Selection {
        Selection(message)
    }
}

impl From<Selection> for SeriesQuery {
    fn from(selection: Selection) -> SeriesQuery {
        selection.resolution(Resolution::Samples)
    }
}

impl SeriesQuery {
    /// Returns at most this many samples, rollups or sets of labels. For a single page, it counts
    /// as at least 1.
    pub fn limit(mut self, limit: u64) -> SeriesQuery {
        self.limit = Some(limit);
        self
    }

    /// Continues at the [`crate::SeriesPage::next_page`] of the same query.
    pub fn page(mut self, next_page: impl AsRef<[u8]>) -> SeriesQuery {
        self.page = copy(next_page);
        self
    }

    pub(super) fn message(self, collection: &str) -> v1::QuerySeriesRequest {
        let mut request = v1::QuerySeriesRequest::default();
        request.selection = Some(self.selection.message(collection));
        request.set_resolution(match self.resolution {
            Resolution::Samples => query_series_request::Resolution::Samples,
            Resolution::Hours => query_series_request::Resolution::Hours,
            Resolution::Days => query_series_request::Resolution::Days,
            Resolution::Labels => query_series_request::Resolution::Labels,
        });
        if let Some(limit) = self.limit {
            request.limit = limit.clamp(1, u32::MAX.into()) as u32;
        }
        request.page = self.page;
        request
    }
}
