//! TLS and access control for a [`Cluster`]. Its certificates are in `certs` beside the nodes'
//! directories.

use std::path::PathBuf;

use calamus_client::{Credentials, Options};
use calamus_proto::v1::UserChange;
use calamus_proto::v1::change_access_request::Change;
use calamus_tls::Dialer;
use calamus_tls::pki::{Authority, in_days};
use tonic::transport::Channel;

use crate::node::{STATUS_TIMEOUT, lazy_channel_with};
use crate::{Cluster, Context, Node, Result};

/// The user as whom the harness calls.
pub const ADMIN: &str = "admin";
const DAYS: u32 = 365;

/// # Errors
/// These methods fail if a file cannot be written, or the cluster rejects a change.
impl Cluster {
    /// The authority's directory, with a subdirectory for each node and user.
    pub fn certs(&self) -> PathBuf {
        self.home().join("certs")
    }

    /// Opens the authority, or creates it.
    pub fn authority(&self) -> Result<Authority> {
        let dir = self.certs();
        let authority = if dir.exists() {
            Authority::open(&dir)
        } else {
            Authority::create(&dir, in_days(10 * DAYS))
        };
        authority.context("there is no authority")
    }

    /// Issues a certificate for a user, and returns credentials that present it.
    pub fn certify_user(&self, name: &str) -> Result<Credentials> {
        let dir = self
            .authority()?
            .issue_user(name, in_days(DAYS))
            .context("cannot issue a certificate")?;
        Credentials::from_dir(dir).context("cannot read a certificate")
    }

    /// Issues a certificate for a node, and passes it to the node's later starts.
    pub fn certify_node(&mut self, node: usize) -> Result<()> {
        let authority = self.authority()?;
        let hosts = ["127.0.0.1".to_owned()];
        let issued = if self.nodes()[node].is_replica {
            authority.issue_replica(self.name(node), &hosts, in_days(DAYS))
        } else {
            authority.issue_node(self.name(node), &hosts, in_days(DAYS))
        };
        let dir = issued.context("cannot issue a certificate")?;
        self.node_mut(node)
            .flags
            .push(format!("--certs={}", dir.display()));
        Ok(())
    }

    /// Makes all current and future nodes require TLS, and [`Cluster::form`] turn access control
    /// on.
    pub fn secure(&mut self) -> Result<()> {
        let admin = self.certify_user(ADMIN)?;
        self.call_with(admin.dialer().clone())?;
        for node in 0..self.nodes().len() {
            self.certify_node(node)?;
        }
        Ok(())
    }

    /// Makes the harness and its clients connect with this dialer.
    pub fn call_with(&mut self, dialer: Dialer) -> Result<()> {
        for node in 0..self.nodes().len() {
            self.node_mut(node).call_with(&dialer)?;
        }
        self.dialer = dialer;
        Ok(())
    }

    /// A connection to `default` on a node. With TLS, it presents that node's own certificate.
    pub fn channel_as_node(&self, node: &Node) -> Result<Channel> {
        if !self.dialer.is_secure() {
            return Ok(node.channel_of_default());
        }
        let credentials = Credentials::from_dir(self.certs().join(node.name()));
        let credentials = credentials.context("cannot read a certificate")?;
        lazy_channel_with(credentials.dialer(), node.address(), STATUS_TIMEOUT)
    }

    /// The credentials of the harness.
    pub fn credentials(&self) -> Credentials {
        self.dialer.clone().into()
    }

    /// Turns access control on in `default` and in the database in use, with the harness as the admin.
    pub async fn enable_access_control(&self) -> Result<()> {
        let mut clients = vec![self.client_of_default(Options::default()).await?];
        if self.database().is_some() {
            clients.push(self.client(Options::default()).await?);
        }
        for client in clients {
            let enable = Change::Enable(UserChange::default());
            let changed = client.cluster().change_access(enable).await;
            changed.context("cannot turn access control on")?;
        }
        Ok(())
    }
}
