//! The config map `NAME-state`, which says that the release has had a cluster.
//!
//! Helm does not know it, so it outlasts `helm uninstall`, like the volumes. While it exists, empty
//! volumes are a loss and not a new installation.

use std::collections::BTreeSet;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::kubernetes::Kubernetes;
use super::plan::Plan;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    pub cluster: String,
    /// The clusters that a restore or a recovery has replaced. Their nodes must never run again.
    pub former_clusters: Vec<String>,
    /// The databases of the values that have existed.
    pub databases: BTreeSet<String>,
    pub recovery: Option<Recovery>,
    /// The object that this was read from.
    pub stored: Option<Value>,
}

/// The unfinished recovery of a named database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The id of the database.
    pub database: String,
    /// Its cluster id before the recovery.
    pub cluster: String,
}

impl Record {
    pub async fn read(kubernetes: &Kubernetes, plan: &Plan) -> Result<Option<Record>> {
        let path = format!("configmaps/{}-state", plan.name);
        let Some(stored) = kubernetes.get(&path).await? else {
            return Ok(None);
        };
        let text = |key: &str| stored["data"][key].as_str().unwrap_or_default();
        let words = |key: &str| text(key).split_whitespace().map(str::to_owned);
        Ok(Some(Record {
            cluster: text("clusterId").to_owned(),
            former_clusters: words("formerClusterIds").collect(),
            databases: words("databases").collect(),
            recovery: serde_json::from_str(text("recovery")).unwrap_or_default(),
            stored: Some(stored),
        }))
    }

    /// Fails if the config map has changed since it was read.
    pub async fn write(&self, kubernetes: &Kubernetes, plan: &Plan) -> Result<()> {
        let databases: Vec<&str> = self.databases.iter().map(String::as_str).collect();
        let object = json!({
            "metadata": {
                "name": format!("{}-state", plan.name),
                "labels": {"app.kubernetes.io/part-of": plan.name},
            },
            "data": {
                "clusterId": self.cluster,
                "formerClusterIds": self.former_clusters.join(" "),
                "databases": databases.join(" "),
                "recovery": serde_json::to_string(&self.recovery)?,
            },
        });
        let stored = self.stored.as_ref();
        kubernetes.put("configmaps", stored, object).await
    }

    /// The record after the cluster `id` has taken the place of the recorded one, if any.
    pub fn succeeded_by(earlier: Option<&Record>, id: &str) -> Record {
        let mut record = earlier.cloned().unwrap_or_default();
        if earlier.is_some() {
            record.former_clusters.push(record.cluster.clone());
        }
        id.clone_into(&mut record.cluster);
        record
    }
}
