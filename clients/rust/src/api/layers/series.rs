//! Collections of time series.
//!
//! An append is repeated after an unknown outcome, because it writes the same values again. A
//! delete, a drop or a change of the retention is not: its late copy could remove samples that are
//! written after the call has returned.

use std::time::Duration;

use bytes::Bytes;
use calamus_proto::v1::{self, extension::Kind as Extension};
use prost::Message;

use super::calls::{bad_answer, next_page};
use super::samples::{Appended, Series, append_request, split};
use super::selection::{Selection, SeriesQuery};
use crate::api::client::{Client, check_size};
use crate::api::txn::{Op, Txn};
use crate::model::options::ReadAs;
use crate::model::outcome::{ReadError, TxnError};
use crate::model::position::Position;
use crate::model::time::millis;
use crate::retries::call::{IfUnknown, rpc};

/// A larger append gets a call of its own, so that it does not delay the shared stream.
const STREAMED_BYTES: usize = 16 << 10;

/// A collection of time series. Created by [`Client::series`].
#[derive(Clone, Debug)]
pub struct SeriesCollection {
    client: Client,
    name: String,
    read: ReadAs,
}

/// A part of the answer to a [`SeriesQuery`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct SeriesPage {
    /// In the order of their creation. The last one may continue on the next page.
    pub series: Vec<Series>,
    /// `None` after the last page. An earlier page may be short, or even empty.
    pub next_page: Option<Bytes>,
}

/// How long a collection keeps its data: `Retention::forever().samples(week)`. It counts back from
/// the earlier of the clock and the newest sample.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Retention {
    /// For samples; `None` or zero for ever.
    pub samples: Option<Duration>,
    /// For rollups; `None` or zero for ever.
    pub rollups: Option<Duration>,
}

/// A collection of time series as the cluster describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SeriesCollectionInfo {
    /// Its name.
    pub name: String,
    /// How long it keeps its data.
    pub retention: Retention,
    /// The number of its series.
    pub series: u64,
    /// The samples in compressed blocks.
    pub folded_samples: u64,
    /// The samples that wait to be folded into blocks. Queries see them too.
    pub unfolded_samples: u64,
    /// The size of all its pages.
    pub bytes: u64,
    /// The size of the pages that hold blocks.
    pub block_bytes: u64,
    /// The latest time that was ever written, in milliseconds since 1970.
    pub newest_ms: Option<i64>,
    /// The samples before this time have expired. `None` if none has.
    pub expired_before_ms: Option<i64>,
    /// Set while expired data can be brought back.
    pub grace: Option<RetentionGrace>,
    /// Only in the result of setting a retention that is shorter, or of setting one during a grace.
    pub removal: Option<RetentionRemoval>,
}

/// The hour in which expired data is hidden but still stored. A longer retention brings it back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RetentionGrace {
    /// It lasts at least so long. Time without a leader does not count.
    pub left: Duration,
    /// The retention that brings all of the data back.
    pub undo: Retention,
    /// The database's version admits a leader that would end the grace early.
    pub needs_upgrade: bool,
}

/// What a retention removes, counted just before it was set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RetentionRemoval {
    /// The samples that expire.
    pub samples: u64,
    /// The samples, expired now or earlier, whose rollups are removed too.
    pub rolled_up_samples: u64,
    /// The collection is large, so the numbers are projected from a part of its series.
    pub is_estimate: bool,
}

/// What a delete does if a condition such as `cty!="Oslo"` holds only because no series has the label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum UnknownLabels {
    /// It fails with the reason `bad_query`, and deletes nothing. A node of 0.1 does not check.
    Refuse,
    /// The label counts as empty, as it does in a query.
    Allow,
}

/// The result of [`SeriesCollection::delete_with`]. It is empty for a caller who may not read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeletedSamples {
    /// Their number.
    pub count: u64,
    /// The labels of the selection that no series had.
    pub unknown_labels: Vec<String>,
}

impl Retention {
    /// Keeps everything, as a new collection does.
    pub fn forever() -> Retention {
        Retention::default()
    }

    /// Keeps samples for so long.
    #[must_use]
    pub fn samples(mut self, kept: Duration) -> Retention {
        self.samples = Some(kept);
        self
    }

    /// Keeps rollups for so long, which must be at least as long as the samples.
    #[must_use]
    pub fn rollups(mut self, kept: Duration) -> Retention {
        self.rollups = Some(kept);
        self
    }

    fn of(message: Option<v1::SeriesRetention>) -> Retention {
        let message = message.unwrap_or_default();
        let kept = |millis| (millis > 0).then(|| Duration::from_millis(millis));
        Retention {
            samples: kept(message.samples_ms),
            rollups: kept(message.rollups_ms),
        }
    }
}

#[doc(hidden)]
impl From<v1::SeriesCollection> for SeriesCollectionInfo {
    fn from(collection: v1::SeriesCollection) -> SeriesCollectionInfo {
        SeriesCollectionInfo {
            name: collection.name,
            retention: Retention::of(collection.retention),
            series: collection.series,
            folded_samples: collection.folded_samples,
            unfolded_samples: collection.unfolded_samples,
            bytes: collection.bytes,
            block_bytes: collection.block_bytes,
            newest_ms: collection.newest_ms,
            expired_before_ms: collection.expired_before_ms,
            grace: collection.grace.map(|grace| RetentionGrace {
                left: Duration::from_millis(grace.left_ms),
                undo: Retention::of(grace.undo),
                needs_upgrade: grace.needs_upgrade,
            }),
            removal: collection.removal.map(|removal| RetentionRemoval {
                samples: removal.samples,
                rolled_up_samples: removal.rolled_up_samples,
                is_estimate: removal.is_estimate,
            }),
        }
    }
}

impl Client {
    /// Returns a handle to a collection of time series, without contacting the cluster. The first
    /// append creates it.
    pub fn series(&self, collection: impl Into<String>) -> SeriesCollection {
        SeriesCollection {
            client: self.clone(),
            name: collection.into(),
            read: ReadAs::linearizable(),
        }
    }

    /// Lists the collections of time series that the caller may read.
    ///
    /// # Errors
    /// If no node responds within the deadline.
    pub async fn list_series_collections(&self) -> Result<Vec<SeriesCollectionInfo>, ReadError> {
        self.list_series_collections_as(ReadAs::linearizable())
            .await
    }

    /// As [`Client::list_series_collections`], but the read may be a local one.
    ///
    /// # Errors
    /// If no node responds within the deadline.
    #[doc(hidden)]
    pub async fn list_series_collections_as(
        &self,
        read: ReadAs,
    ) -> Result<Vec<SeriesCollectionInfo>, ReadError> {
        let mut request = v1::ListSeriesCollectionsRequest::default();
        request.consistency = read.consistency.into();
        request.at_least = Some(read.at_least);
        let call = rpc!(time_series.list_collections, request);
        let listed = self.layer_read(call).await?;
        Ok(listed.collections.into_iter().map(Into::into).collect())
    }
}

impl SeriesCollection {
    /// As [`crate::Tree::local`].
    #[must_use]
    pub fn local(&self, at_least: Option<Position>) -> SeriesCollection {
        SeriesCollection {
            read: ReadAs::local_from(at_least),
            ..self.clone()
        }
    }

    /// Writes samples, in any order and number. The last write for a time wins.
    ///
    /// # Errors
    /// As [`Client::txn`]. More than 10,000 series, 100,000 samples or about 2 MiB are written in
    /// parts, and the earlier parts stay. The call is safe to repeat.
    pub async fn append(
        &self,
        series: impl IntoIterator<Item = Series>,
    ) -> Result<Appended, TxnError> {
        let mut appended = Appended::default();
        for part in split(series) {
            let part = self.append_part(part).await?;
            appended.too_old += part.too_old;
            appended.expired_before_ms = appended.expired_before_ms.max(part.expired_before_ms);
        }
        Ok(appended)
    }

    /// Writes series that fit into one request.
    #[doc(hidden)]
    pub async fn append_part(&self, series: Vec<v1::Series>) -> Result<Appended, TxnError> {
        let request = append_request(&self.name, series);
        if request.encoded_len() <= STREAMED_BYTES {
            let append = Op(Extension::AppendSamples(request).into());
            let done = self
                .client
                .txn(Txn::new().then(append).idempotent())
                .await?;
            return done
                .appended(0)
                .ok_or_else(|| TxnError::Unknown(bad_answer("result")));
        }
        check_size(request.encoded_len())?;
        let call = rpc!(time_series.append, request.clone());
        let response = self.client.layer_change(IfUnknown::Repeat, call).await?;
        self.client.note_change(response.txn);
        Ok(Appended {
            too_old: response.too_old,
            expired_before_ms: response.expired_before_ms,
        })
    }

    /// Reads the whole answer into memory, up to the query's limit. The series come in the order of
    /// their creation. Each page comes from a snapshot of its own.
    ///
    /// # Errors
    /// With the reason `bad_query`, or if no node responds within the deadline.
    pub async fn query(&self, query: impl Into<SeriesQuery>) -> Result<Vec<Series>, ReadError> {
        let mut query: SeriesQuery = query.into();
        let mut all = Vec::new();
        while query.limit != Some(0) {
            let page = self.query_page(query.clone()).await?;
            for series in page.series {
                if let Some(limit) = &mut query.limit {
                    let items = (series.samples.len() + series.rollups.len()).max(1);
                    *limit = limit.saturating_sub(items as u64);
                }
                join(&mut all, series);
            }
            match page.next_page {
                Some(token) => query = query.page(token),
                None => break,
            }
        }
        Ok(all)
    }

    /// Reads one page of about 1 MiB at most. Pass its `next_page` to [`SeriesQuery::page`] to
    /// continue.
    ///
    /// # Errors
    /// As [`SeriesCollection::query`].
    pub async fn query_page(&self, query: impl Into<SeriesQuery>) -> Result<SeriesPage, ReadError> {
        let mut request = query.into().message(&self.name);
        request.consistency = self.read.consistency.into();
        request.at_least = Some(self.read.at_least);
        let call = rpc!(time_series.query, request.clone());
        let page = self.client.layer_read(call).await?;
        Ok(SeriesPage {
            series: page.series.into_iter().map(Series::from).collect(),
            next_page: next_page(page.next_page),
        })
    }

    /// Deletes the selected samples, corrects their rollups, and returns their number.
    ///
    /// # Errors
    /// As [`Client::txn`]. They are deleted in parts, and the earlier parts stay deleted.
    /// An ambiguous selection is [refused](UnknownLabels::Refuse).
    pub async fn delete(&self, selection: Selection) -> Result<u64, TxnError> {
        let deleted = self.delete_with(selection, UnknownLabels::Refuse).await?;
        Ok(deleted.count)
    }

    /// As [`SeriesCollection::delete`], with a choice about labels that no series has.
    ///
    /// # Errors
    /// As [`SeriesCollection::delete`].
    pub async fn delete_with(
        &self,
        selection: Selection,
        unknown_labels: UnknownLabels,
    ) -> Result<DeletedSamples, TxnError> {
        let mut request = v1::DeleteSamplesRequest::default();
        request.selection = Some(selection.message(&self.name));
        request.allow_unknown_labels = unknown_labels == UnknownLabels::Allow;
        let mut deleted = DeletedSamples::default();
        loop {
            let call = rpc!(time_series.delete, request.clone());
            let part = self.client.layer_change(IfUnknown::Stop, call).await?;
            self.client.note_change(part.txn);
            deleted.count += part.deleted;
            deleted.unknown_labels.extend(part.unknown_labels);
            if part.next_page.is_empty() {
                return Ok(deleted);
            }
            request.page = part.next_page;
        }
    }

    /// Sets how long data is kept, and creates the collection if it is missing. What a shorter
    /// retention removes leaves queries at once, and can be [brought back](RetentionGrace) for an hour.
    ///
    /// # Errors
    /// As [`Client::txn`].
    pub async fn set_retention(
        &self,
        retention: Retention,
    ) -> Result<SeriesCollectionInfo, TxnError> {
        self.send_retention(retention, false).await
    }

    /// As [`SeriesCollection::set_retention`], but frees the space of all that has expired now.
    /// Nothing brings that data back.
    ///
    /// # Errors
    /// As [`Client::txn`].
    pub async fn set_retention_at_once(
        &self,
        retention: Retention,
    ) -> Result<SeriesCollectionInfo, TxnError> {
        self.send_retention(retention, true).await
    }

    async fn send_retention(
        &self,
        retention: Retention,
        at_once: bool,
    ) -> Result<SeriesCollectionInfo, TxnError> {
        let mut message = v1::SeriesRetention::default();
        message.samples_ms = retention.samples.map_or(0, millis);
        message.rollups_ms = retention.rollups.map_or(0, millis);
        let mut request = v1::SetRetentionRequest::default();
        request.collection = self.name.clone();
        request.retention = Some(message);
        request.at_once = at_once;
        let call = rpc!(time_series.set_retention, request.clone());
        let collection = self.client.layer_change(IfUnknown::Stop, call).await?;
        Ok(collection.into())
    }

    /// Drops the collection with all its data, and returns whether it existed.
    ///
    /// # Errors
    /// As [`Client::txn`].
    pub async fn drop(&self) -> Result<bool, TxnError> {
        let mut request = v1::DropSeriesCollectionRequest::default();
        request.collection = self.name.clone();
        let call = rpc!(time_series.drop_collection, request.clone());
        let response = self.client.layer_change(IfUnknown::Stop, call).await?;
        Ok(response.dropped)
    }
}

/// Adds a series, which may continue the last one.
fn join(all: &mut Vec<Series>, series: Series) {
    match all.last_mut() {
        Some(last) if last.labels == series.labels => {
            last.samples.extend(series.samples);
            last.rollups.extend(series.rollups);
        }
        _ => all.push(series),
    }
}
