//! Gives a loaded tree the indexes and the setting that its dump records.
//!
//! Only a tree that the load has created gets them: a unique index would change what the writers
//! of an existing tree may do. The entries are loaded by now, so a failure here is a warning.

use std::time::{Duration, Instant};

use calamus_client::{Client, Op, ReadAs, Txn};
use calamus_commands::bytes::escape;
use calamus_proto::v1::index_status::State;
use calamus_replication::error::reason;

use super::summary::Summary;
use crate::commands::dump::indexes::Definition;
use crate::commands::dump::left_out::{Kind, LeftOut, shell_word};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const EXISTED: &str = "a load does that only for a tree that it creates";

/// Whether the tree is known to be missing.
pub(super) async fn is_missing(client: &Client, tree: &str) -> bool {
    let answer = client.get(tree, "\0").await;
    answer.is_err_and(|error| error.0.reason == reason::NO_SUCH_TREE)
}

/// The tree of a load.
pub(super) struct TargetTree<'a> {
    pub client: &'a Client,
    pub tree: &'a str,
    pub is_new: bool,
    /// How long the build of an index may stand still.
    pub give_up: Duration,
}

impl TargetTree<'_> {
    /// Attaches `summary.attached`, and notes the outcome in the summary.
    pub async fn attach(&self, summary: &mut Summary) {
        let attached = std::mem::take(&mut summary.attached);
        summary.left_out = attached.only_counted();
        if attached.keeps_previous
            && let Err(why) = self.keep_previous().await
        {
            summary.left_out.push(LeftOut::new(
                Kind::KeepPrevious,
                format!("the dumped tree keeps previous values, and this was not set here: {why}"),
                format!("calamus keep-previous {}", shell_word(self.tree)),
            ));
        }
        for index in &attached.indexes {
            match self.build(index).await {
                Ok(()) => summary.indexes.push(index.name().to_owned()),
                Err(fate) => {
                    let next = index.import_line(self.tree);
                    summary.left_out.push(LeftOut::index(index, &fate, next));
                }
            }
        }
        if summary.documents > 0 {
            summary.warnings = self.index_warnings().await;
        }
    }

    async fn keep_previous(&self) -> Result<(), String> {
        if !self.is_new {
            return Err(EXISTED.to_owned());
        }
        let txn = Txn::new().then(Op::keep_previous(self.tree, true));
        let done = self.client.txn(txn.idempotent()).await;
        done.map(drop).map_err(|error| error.to_string())
    }

    /// Returns once the tree has this index, and it is ready.
    async fn build(&self, index: &Definition) -> Result<(), String> {
        if self.is_new {
            let created = index.create(self.client, self.tree).await;
            created.map_err(|error| format!("of the dump was not created: {error}"))?;
        }
        let mut progress = (0, 0);
        let mut advanced = Instant::now();
        while advanced.elapsed() < self.give_up {
            let listed = Definition::list(self.client, self.tree, ReadAs::linearizable()).await;
            let listed = listed.map_err(|error| format!("of the dump may be missing: {error}"))?;
            let Some((_, status)) = listed.iter().find(|(found, _)| found == index) else {
                return Err(format!("of the dump was not created: {EXISTED}"));
            };
            match status.state() {
                State::Ready => return Ok(()),
                State::Failed => return Err(format!("cannot be built: {}", status.failure)),
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
            // While a sorted run is inserted, only the size grows.
            if (status.built_keys, status.bytes) != progress {
                progress = (status.built_keys, status.bytes);
                advanced = Instant::now();
            }
        }
        Err("is not ready, and its build does not advance".to_owned())
    }

    /// What the tree's indexes say about its documents. A user who may not list them gets nothing.
    async fn index_warnings(&self) -> Vec<String> {
        let listed = Definition::list(self.client, self.tree, ReadAs::linearizable()).await;
        let mut warnings = Vec::new();
        for (index, status) in listed.unwrap_or_default() {
            let name = escape(index.name().as_bytes());
            for warning in status.warnings {
                warnings.push(format!("index `{name}`: {warning}"));
            }
        }
        warnings
    }
}
