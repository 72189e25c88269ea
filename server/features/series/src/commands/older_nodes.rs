//! Refuses the slips from which a node of 0.1 would not protect the data.
//!
//! The command checks this itself, because such a node may be the one that takes the call. A check
//! for which the user lacks the rights finds nothing.

use std::time::Duration;

use calamus_client::{
    Client, ReadError, Resolution, Retention, Selection, SeriesCollection, SeriesCollectionInfo,
};
use calamus_commands::data::DataArgs;
use calamus_host::failure::Failure;
use calamus_proto::v1::versions_client::VersionsClient;
use calamus_proto::v1::{DescribeVersionRequest, OlderNode};
use calamus_replication::error::reason;
use calamus_replication::version::{self, Capability, Version};
use serde_json::json;
use tonic::{Code, Response};

use super::selector::Selector;
use crate::time::{self, DAY_MS, round_down};

/// Fails if `wanted` is a shorter retention that removes data, and a node would keep no grace.
pub async fn check_retention(
    client: &Client,
    current: &SeriesCollectionInfo,
    wanted: Retention,
    data: &DataArgs,
) -> Result<(), Failure> {
    let what = "series retention";
    let unreadable = |error| data.read_failed(what, &error);
    let removed = removed_spans(current, wanted);
    if removed.is_empty() {
        return Ok(());
    }
    let Some(obstacles) = obstacles(client).await.map_err(unreadable)? else {
        return Ok(());
    };
    let collection = client.series(&current.name);
    for (resolution, end_ms) in removed {
        let found = has_any(&collection, Selection::all().times(..end_ms), resolution).await;
        if found.map_err(unreadable)? {
            let why = format!(
                "this retention removes data before {}, and an older node would not keep that for \
                 an hour: {obstacles}",
                super::time::format(end_ms)
            );
            let next = "upgrade first, or add --at-once to remove the data for good";
            return Err(refusal(what, reason::UPGRADE_NEEDED, why, next, data));
        }
    }
    Ok(())
}

/// Fails if the delete selects series by a label that none has, and a node would carry that out.
pub async fn check_delete(
    client: &Client,
    collection: &str,
    selector: &Selector,
    data: &DataArgs,
) -> Result<(), Failure> {
    let what = "series delete";
    let label = match ambiguous_label(client, collection, selector).await {
        Ok(Some(label)) => label,
        Ok(None) => return Ok(()),
        Err(error) if error.0.code == Code::PermissionDenied => return Ok(()),
        Err(error) => return Err(data.read_failed(what, &error)),
    };
    let why = format!(
        "the delete is ambiguous: no series has the label {label:?}, so its condition holds for all \
         of them"
    );
    let next = "correct the label, leave the condition out, or add --allow-unknown-labels";
    Err(refusal(what, reason::BAD_QUERY, why, next, data))
}

async fn ambiguous_label<'a>(
    client: &Client,
    collection: &str,
    selector: &'a Selector,
) -> Result<Option<&'a str>, ReadError> {
    if selector.optional_labels.is_empty() || obstacles(client).await?.is_none() {
        return Ok(None);
    }
    let collection = client.series(collection);
    let has_series = |selection| has_any(&collection, selection, Resolution::Labels);
    if !has_series(selector.selection.clone()).await? {
        return Ok(None);
    }
    for label in &selector.optional_labels {
        if !has_series(Selection::all().not_equal(label, "")).await? {
            return Ok(Some(label));
        }
    }
    Ok(None)
}

/// For each of the two times that gets shorter, its kind of data and the end of what expires.
fn removed_spans(current: &SeriesCollectionInfo, wanted: Retention) -> Vec<(Resolution, i64)> {
    let horizon = |before: Option<Duration>, after: Option<Duration>| {
        // Both `None` and zero mean for ever.
        let kept =
            after.filter(|kept| !kept.is_zero() && *kept < before.unwrap_or(Duration::MAX))?;
        let present = current.newest_ms?.min(super::time::now_ms());
        let kept_ms = i64::try_from(kept.as_millis()).ok()?;
        Some(time::clamp(present.saturating_sub(kept_ms)))
    };
    let mut spans = Vec::new();
    if let Some(end_ms) = horizon(current.retention.samples, wanted.samples) {
        spans.push((Resolution::Samples, end_ms));
    }
    if let Some(end_ms) = horizon(current.retention.rollups, wanted.rollups) {
        spans.push((Resolution::Hours, round_down(end_ms, DAY_MS)));
    }
    spans
}

pub async fn has_any(
    collection: &SeriesCollection,
    selection: Selection,
    resolution: Resolution,
) -> Result<bool, ReadError> {
    let first = selection.resolution(resolution).limit(1);
    Ok(!collection.query(first).await?.is_empty())
}

/// Says which nodes must be upgraded, if any.
async fn obstacles(client: &Client) -> Result<Option<String>, ReadError> {
    let describe = |channel, request| async {
        match VersionsClient::new(channel).describe(request).await {
            Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
            answer => answer.map(|response| response.map(Some)),
        }
    };
    let request = DescribeVersionRequest::default();
    match client.call_read(request, describe).await {
        Ok(Some(described)) => Ok(obstacles_among(&described.older_nodes)),
        // The node is itself too old to have that list.
        Ok(None) => {
            let named = obstacles_among(&answering_members(client).await);
            let unnamed = "a node is too old, and `calamus status` names it";
            Ok(Some(named.unwrap_or_else(|| unnamed.to_owned())))
        }
        Err(error) if error.0.code == Code::PermissionDenied => Ok(None),
        Err(error) => Err(error),
    }
}

fn obstacles_among(nodes: &[OlderNode]) -> Option<String> {
    let sentences = version::obstacles(nodes, Capability::RetentionGrace.version());
    (!sentences.is_empty()).then(|| sentences.join("; "))
}

async fn answering_members(client: &Client) -> Vec<OlderNode> {
    let status = client.cluster().status(true).await.unwrap_or_default();
    let mut nodes = Vec::new();
    for member in status.members {
        if !member.version.is_empty() {
            let mut node = OlderNode::default();
            node.version = Version::of_release(&member.version).0;
            node.name = member.name;
            nodes.push(node);
        }
    }
    nodes
}

pub fn refusal(what: &str, reason: &str, why: String, next: &str, data: &DataArgs) -> Failure {
    data.tell(&json!({ "outcome": "not_committed", "error": reason, "message": why }));
    Failure::new(
        format!("{what}: not committed, nothing was changed"),
        why,
        next,
    )
}
