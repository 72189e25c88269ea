//! Multi-value trees, in which a key holds a sorted set of values.

use std::num::NonZeroU32;

use calamus_proto::v1::guard::Condition;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{self, ListValuesRequest};

use crate::api::client::Client;
use crate::api::tree::Tree;
use crate::api::txn::{Guard, Op};
use crate::model::entries::KeyValues;
use crate::model::key_range::{KeyRange, copy};
use crate::model::outcome::ReadError;
use crate::retries::call::rpc;

impl Guard {
    /// Holds if the key, in a multi-value tree, has this value.
    pub fn has_value(
        tree: impl Into<String>,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Guard {
        Guard::new(tree, key, Condition::HasValue(copy(value)))
    }

    /// The opposite of [`Guard::has_value`].
    pub fn lacks_value(
        tree: impl Into<String>,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Guard {
        Guard::new(tree, key, Condition::LacksValue(copy(value)))
    }
}

impl Op {
    /// Adds a value of 1 to 2,048 bytes to a key's set. Creates the tree, as a multi-value tree, if
    /// it is missing.
    pub fn add_value(
        tree: impl Into<String>,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Op {
        Op(Kind::AddValue(v1::AddValue {
            tree: tree.into(),
            key: copy(key),
            value: copy(value),
        }))
    }

    /// Removes a value from a key's set, and the key with its last value. [`Op::delete`] removes
    /// all values.
    pub fn remove_value(
        tree: impl Into<String>,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Op {
        Op(Kind::RemoveValue(v1::RemoveValue {
            tree: tree.into(),
            key: copy(key),
            value: copy(value),
        }))
    }

    /// Removes a range of a key's values.
    pub fn remove_values(
        tree: impl Into<String>,
        key: impl AsRef<[u8]>,
        values: impl Into<KeyRange>,
    ) -> Op {
        Op(Kind::RemoveValues(v1::RemoveValues {
            tree: tree.into(),
            key: copy(key),
            range: Some(values.into().0),
        }))
    }

    /// Reads up to `limit` values of a key. The default and maximum is 1,000.
    pub fn get_values(
        tree: impl Into<String>,
        key: impl AsRef<[u8]>,
        values: impl Into<KeyRange>,
        limit: Option<NonZeroU32>,
        reverse: bool,
    ) -> Op {
        let range = Some(values.into().0);
        let limit = limit.map_or(0, NonZeroU32::get);
        Op(Kind::GetValues(v1::GetValues {
            tree: tree.into(),
            key: copy(key),
            range,
            limit,
            reverse,
        }))
    }
}

/// Reads keys and values of a multi-value tree in ascending order, page by page. Created by
/// [`Tree::list_values`].
///
/// Each page comes from a snapshot of its own. A value that exists all the time is listed exactly
/// once.
#[derive(Clone, Debug)]
#[must_use = "nothing is read until `next_page` is awaited"]
pub struct ValuePages {
    client: Client,
    request: ListValuesRequest,
    done: bool,
}

impl Tree {
    /// Lists a range of keys of a multi-value tree, with their values. For one key, pass
    /// `key..=key`.
    pub fn list_values(&self, keys: impl Into<KeyRange>) -> ValuePages {
        let consistency = self.read.consistency.into();
        let at_least = Some(self.read.at_least);
        let tree = self.name.clone();
        let keys = Some(keys.into().0);
        let request = ListValuesRequest {
            tree,
            keys,
            consistency,
            at_least,
            ..ListValuesRequest::default()
        };
        ValuePages {
            client: self.client.clone(),
            request,
            done: false,
        }
    }
}

impl ValuePages {
    /// Lists only this range of each key's values. A key without such values is listed too.
    pub fn values(mut self, values: impl Into<KeyRange>) -> ValuePages {
        self.request.values = Some(values.into().0);
        self
    }

    /// Omits the values.
    pub fn keys_only(mut self) -> ValuePages {
        self.request.keys_only = true;
        self
    }

    /// Limits a page to this many values. A key without listed values counts as one. No page
    /// exceeds about 1 MiB.
    pub fn page_size(mut self, values: NonZeroU32) -> ValuePages {
        self.request.limit = values.get();
        self
    }

    /// Returns the next page, or `None` after the last. The last key of a page may continue on the
    /// next. Cancel safe.
    ///
    /// # Errors
    /// As [`Tree::get`], and if the tree has one value under each key. The next call reads the same
    /// page.
    pub async fn next_page(&mut self) -> Result<Option<Vec<KeyValues>>, ReadError> {
        if self.done {
            return Ok(None);
        }
        let request = &self.request;
        let page = self
            .client
            .retrier
            .read(rpc!(values.list, request.clone()))
            .await?;
        self.done = page.next.is_none();
        self.request.from = page.next;
        // Another node may serve the next page of a local read. It must not be older.
        self.request.at_least = page.read_point.as_ref().map(Into::into);
        Ok(Some(page.keys.into_iter().map(KeyValues::from).collect()))
    }
}
