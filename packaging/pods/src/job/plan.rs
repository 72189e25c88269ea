//! What the chart's values ask for. The template `job.yaml` writes it, and the schema has checked it.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::orders::{Backups, Origin};

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Plan {
    /// The name of the stateful set, with which the other names begin.
    pub name: String,
    pub namespace: String,
    /// The name of this job.
    pub job: String,
    pub replicas: usize,
    /// The names and addresses in the nodes' certificate.
    pub hosts: Vec<String>,
    /// Otherwise cert-manager does.
    pub issues_certificates: bool,
    pub access_control: bool,
    pub databases: BTreeMap<String, Database>,
    pub backups: Backups,
    /// The cluster whose lost writes the operator has given up.
    pub recover: Option<String>,
    /// The same for named databases: their cluster ids, by their names.
    pub recover_databases: BTreeMap<String, String>,
    pub restore: Option<Restore>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Database {
    pub copies: Option<u64>,
    #[serde(rename = "maxMiB")]
    pub max_mib: u64,
    #[serde(rename = "maxWrites")]
    pub max_writes: u64,
    /// Without a port, the name in the client's certificate leads to it.
    pub port: Option<u16>,
    /// The authorities of its clients, in PEM.
    #[serde(rename = "clientCA")]
    pub client_ca: Option<String>,
    /// By default, its user has the name of the database.
    pub admin: Option<String>,
}

impl Database {
    pub fn admin_of<'a>(&'a self, name: &'a str) -> &'a str {
        self.admin.as_deref().unwrap_or(name)
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Restore {
    pub from: String,
    pub time: Option<String>,
    /// The cluster that the restored one replaces.
    pub cluster_id: Option<String>,
}

impl Restore {
    pub fn origin(&self) -> Origin {
        Origin::Backup {
            from: self.from.clone(),
            time: self.time.clone(),
        }
    }
}

impl Plan {
    /// The number of the pod that runs the node of this name. A node outside the release has none.
    pub fn ordinal_of(&self, node: &str) -> Option<usize> {
        let number = node.strip_prefix(&self.name)?.strip_prefix('-')?;
        number.parse().ok()
    }

    /// The clusters that `recover` and `restore` name.
    pub fn given_up_clusters(&self) -> impl Iterator<Item = &String> {
        let of_restore = self.restore.iter().flat_map(|restore| &restore.cluster_id);
        self.recover.iter().chain(of_restore)
    }

    /// The address of a pod's node.
    pub fn endpoint_of(&self, pod: &str) -> String {
        format!("{pod}.{}-peers.{}.svc:7001", self.name, self.namespace)
    }
}
