//! TLS, access control, limits and encrypted backups.

mod advisories;
mod answers;
mod backups;
mod commands;
mod databases;
mod etcd;
mod etcd_flags;
mod files;
mod identities;
mod indexes;
mod leases;
mod limits;
mod neighbours;
mod operators;
mod pages;
mod restarts;
mod rights;
mod sessions;
mod strangers;
mod support;
mod tenants;
mod walk;

use std::path::Path;
use std::sync::Arc;

use calamus_client::{Client, Credentials};
use calamus_harness::{Cluster, LIMIT, Plan, lazy_channel_with};
use calamus_proto::ERROR_DETAIL_METADATA;
use calamus_proto::v1::change_access_request::Change;
use calamus_proto::v1::{AccessRole, ErrorDetail, Grant, NewPassword, Privilege, UserChange};
use calamus_tls::rustls::{self, ClientConfig, RootCertStore, SupportedProtocolVersion};
use calamus_tls::{Dialer, files as pem};
use prost::Message;
use tonic::Status;
use tonic::transport::Channel;

use crate::common::{patient, plan};

const PASSWORD: &str = "open sesame, please";

/// A cluster with TLS and access control, and its admin.
struct Secure {
    cluster: Cluster,
    admin: Client,
}

fn role(name: &str, tree: Option<&str>, privileges: &[Privilege]) -> AccessRole {
    let grant = |tree: &str| Grant {
        read: true,
        write: true,
        tree: tree.to_owned(),
        ..Grant::default()
    };
    let privileges = privileges
        .iter()
        .map(|privilege| i32::from(*privilege))
        .collect();
    AccessRole {
        name: name.to_owned(),
        grants: tree.map(grant).into_iter().collect(),
        privileges,
    }
}

impl Secure {
    async fn start(nodes: usize, flags: &[&str]) -> Secure {
        Secure::form(Secure::plan(nodes, flags)).await
    }

    /// Elections are slow, so that a busy machine causes none.
    fn plan(nodes: usize, flags: &[&str]) -> Plan {
        let slow = [
            "--election-timeout-ms",
            if nodes > 1 { "1500" } else { "500" },
        ];
        plan(nodes, &[flags, &slow].concat())
    }

    async fn form(plan: Plan) -> Secure {
        let mut cluster = Cluster::new(plan).unwrap();
        cluster.secure().unwrap();
        cluster.form().await.unwrap();
        let admin = cluster.client(patient()).await.unwrap();
        admin.tree("t").put("k", "v").await.unwrap();
        Secure { cluster, admin }
    }

    async fn change(&self, change: Change) -> Vec<String> {
        self.admin
            .cluster()
            .change_access(change)
            .await
            .unwrap()
            .unconfirmed
    }

    /// Adds a user with a role of the same name and with [`PASSWORD`]. Returns credentials with its
    /// certificate.
    async fn add(&self, role: AccessRole) -> Credentials {
        let name = role.name.clone();
        let password = Some(NewPassword {
            text: PASSWORD.to_owned(),
        });
        self.change(Change::Grant(role)).await;
        let user = UserChange {
            name: name.clone(),
            password,
            add_roles: vec![name.clone()],
            ..UserChange::default()
        };
        self.change(Change::AddUser(user)).await;
        self.cluster.certify_user(&name).unwrap()
    }

    /// TLS without a certificate.
    fn anonymous(&self) -> Credentials {
        Credentials::from_dir(self.cluster.certs()).unwrap()
    }

    fn channel(&self, node: usize, credentials: &Credentials) -> Channel {
        lazy_channel_with(credentials.dialer(), &self.cluster.addresses()[node], LIMIT).unwrap()
    }

    async fn client(&self, credentials: Credentials) -> Client {
        Client::connect_as(self.cluster.addresses(), patient(), credentials)
            .await
            .unwrap()
    }

    /// Presents the files in `dir` without checking them, as another TLS client would.
    fn presenting(&self, dir: &Path, version: &'static SupportedProtocolVersion) -> Credentials {
        let ders = |path: &Path| {
            pem::certificates(path, &pem::read(path).unwrap())
                .unwrap()
                .into_iter()
                .map(|(der, _)| der)
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(ders(&self.cluster.certs().join("ca.crt")));
        let key = pem::key(dir, &pem::read(&dir.join("tls.key")).unwrap()).unwrap();
        #[expect(deprecated, reason = "`ring` has no post-quantum key exchange")]
        let builder =
            ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let builder = builder
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots);
        Dialer::with_config(Arc::new(
            builder
                .with_client_auth_cert(ders(&dir.join("tls.crt")).collect(), key)
                .unwrap(),
        ))
        .into()
    }

    /// Compares the replicas byte for byte.
    async fn end(&mut self) {
        self.cluster.settle().await.unwrap();
        self.cluster.end().await.unwrap();
    }
}

/// The reason in an error; empty if it has none.
fn reason(status: &Status) -> String {
    let detail = status.metadata().get_bin(ERROR_DETAIL_METADATA);
    detail
        .map(|detail| {
            ErrorDetail::decode(detail.to_bytes().unwrap())
                .unwrap()
                .reason
        })
        .unwrap_or_default()
}
