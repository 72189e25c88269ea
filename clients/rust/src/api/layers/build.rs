//! The state of a secondary or a text index, and the wait for its build.

use std::time::Duration;

use calamus_proto::v1::{self, index_status::State};
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::api::tree::Tree;
use crate::model::outcome::{Failure, ReadError};

const FIRST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// Whether an index answers queries.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum IndexState {
    /// The leader is still adding the documents that the tree had before.
    Building,
    /// It answers queries.
    Ready,
    /// The build has met a document that the index cannot hold, or the quota. The text says which.
    Failed(String),
}

/// The state and the size of an index.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IndexStatus {
    /// Whether it answers queries.
    pub state: IndexState,
    /// The keys that the build has passed.
    pub built_keys: u64,
    /// The keys that the tree has now.
    pub tree_keys: u64,
    /// The values that are left out because of `skip_other_values`.
    pub skipped: u64,
    /// The size of its pages.
    pub bytes: u64,
    /// Why it may not do its job, such as a field that no document has.
    pub warnings: Vec<String>,
}

#[doc(hidden)]
impl From<v1::IndexStatus> for IndexStatus {
    fn from(status: v1::IndexStatus) -> IndexStatus {
        let state = match status.state() {
            State::Ready => IndexState::Ready,
            State::Failed => IndexState::Failed(status.failure),
            _ => IndexState::Building,
        };
        IndexStatus {
            state,
            built_keys: status.built_keys,
            tree_keys: status.tree_keys,
            skipped: status.skipped,
            bytes: status.bytes,
            warnings: status.warnings,
        }
    }
}

impl Tree {
    /// The same tree with linearizable reads.
    pub(super) fn exact(&self) -> Tree {
        self.client.with_max_age_ms(None).tree(&self.name)
    }

    pub(super) fn list_request(&self) -> v1::ListIndexesRequest {
        let mut request = v1::ListIndexesRequest::default();
        request.tree = self.name.clone();
        request.consistency = self.read.consistency.into();
        request.at_least = Some(self.read.at_least);
        request
    }

    pub(super) fn drop_request(&self, index: &str) -> v1::DropIndexRequest {
        let mut request = v1::DropIndexRequest::default();
        request.tree = self.name.clone();
        request.name = index.to_owned();
        request
    }
}

/// Calls `look` until the build has ended, or `limit` has passed.
pub(super) async fn wait_until_ready<F>(
    tree: &str,
    index: &str,
    limit: Duration,
    look: impl Fn() -> F,
) -> Result<IndexStatus, ReadError>
where
    F: Future<Output = Result<Option<IndexStatus>, ReadError>>,
{
    let failed = |reason, code, what: &str| {
        let text = format!("the index {index:?} of the tree {tree:?} {what}");
        Err(ReadError(Failure::new(reason, text, code)))
    };
    let begun = Instant::now();
    let mut pause = FIRST_PAUSE;
    loop {
        let Some(status) = look().await? else {
            return failed("no_such_index", Code::NotFound, "does not exist; create it");
        };
        match &status.state {
            IndexState::Ready => return Ok(status),
            IndexState::Failed(why) => {
                let what = format!("could not be built: {why}");
                return failed("index_not_ready", Code::FailedPrecondition, &what);
            }
            IndexState::Building => {}
        }
        let Some(left) = limit.checked_sub(begun.elapsed()) else {
            let what = format!(
                "is built for {} of {} keys; wait longer",
                status.built_keys, status.tree_keys
            );
            return failed("timeout", Code::DeadlineExceeded, &what);
        };
        sleep(pause.min(left)).await;
        pause = LONGEST_PAUSE.min(pause * 2);
    }
}
