//! An etcd cluster on loopback, for comparisons.
//!
//! The members run with etcd's defaults (heartbeats every 100 ms, elections after 1 to 2 s) and log
//! only errors.

mod network;
mod switch;
pub mod wire;

use std::path::{Path, PathBuf};
use std::process::Command;

use calamus_client::Credentials;
use calamus_proto::etcd::etcdserverpb::StatusResponse;
use calamus_tls::files::{AUTHORITIES, CERTIFICATE, KEY};
use calamus_tls::pki::{Authority, in_days};
use tempfile::TempDir;

use crate::cluster::temporary_home;
use crate::node::STATUS_TIMEOUT;
use crate::ports::free_address;
use crate::proxy::ProxyMesh;
use crate::{Context, Error, Node, Result, Wait, caught_up};
use network::Network;

/// The release of etcd that differential tests and published figures compare with.
const PEER_RELEASE: &str = "3.7";
const MUST_BE_INSTALLED: &str = "etcd must be installed (Debian: apt install etcd-server)";

/// A running cluster. Dropping it kills the members and removes their files.
///
/// # Errors
/// The methods fail if etcd cannot be started, if a member exits by itself, or after waiting for
/// [`crate::LIMIT`].
pub struct Etcd {
    /// The initial members. Their address is the one for clients.
    pub members: Vec<Node>,
    /// The program that members run from their next start. It must take etcd's flags.
    pub program: PathBuf,
    /// Present if all connections have TLS.
    certificate: Option<Certificate>,
    /// The peer URL of each member.
    peers: Vec<String>,
    /// Present if the members reach each other through proxies.
    network: Option<Network>,
    flags: Vec<String>,
    /// Declared after `members`, so that the processes are gone before their files.
    home: TempDir,
}

/// The one certificate that all members and clients present.
struct Certificate {
    dir: PathBuf,
    credentials: Credentials,
}

impl Certificate {
    fn issue(authority: &Path) -> Result<Certificate> {
        let expires = in_days(365);
        let authority = Authority::create(authority, expires).context("there is no authority")?;
        let issued = authority.issue_node("member", &["127.0.0.1".to_owned()], expires);
        let dir = issued.context("cannot issue a certificate")?;
        let credentials = Credentials::from_dir(&dir).context("cannot read a certificate")?;
        Ok(Certificate { dir, credentials })
    }

    /// Makes a member require the certificate of its clients and of its peers.
    fn add_flags(&self, command: &mut Command) {
        for side in ["--", "--peer-"] {
            for (flag, file) in [
                ("cert-file", CERTIFICATE),
                ("key-file", KEY),
                ("trusted-ca-file", AUTHORITIES),
            ] {
                command.arg(format!("{side}{flag}"));
                command.arg(self.dir.join(file));
            }
            command.arg(format!("{side}client-cert-auth"));
        }
    }
}

/// The version of the `etcd` in the `PATH`, such as `3.7.5`.
///
/// # Errors
/// If etcd is not installed, or does not print its version.
pub fn installed_version() -> Result<String> {
    let output = Command::new("etcd").arg("--version").output();
    let output = output.context(MUST_BE_INSTALLED)?;
    let said = String::from_utf8_lossy(&output.stdout);
    let version = said
        .lines()
        .find_map(|line| line.strip_prefix("etcd Version: "));
    version
        .map(str::to_owned)
        .ok_or_else(|| Error::new("`etcd --version` does not tell a version"))
}

impl Etcd {
    /// Starts `count` members with extra `flags`, and waits until all have caught up.
    pub async fn start(within: Option<&Path>, count: usize, flags: Vec<String>) -> Result<Etcd> {
        let mut etcd = Etcd::new(within, flags)?;
        etcd.add_members(count)?;
        etcd.form().await
    }

    /// As [`Etcd::start`], but the members run `program`, and every connection has TLS with a client
    /// certificate.
    pub async fn start_secure(
        program: &Path,
        within: Option<&Path>,
        count: usize,
        flags: Vec<String>,
    ) -> Result<Etcd> {
        let mut etcd = Etcd::new(within, flags)?;
        etcd.program = program.to_owned();
        etcd.certificate = Some(Certificate::issue(&etcd.home.path().join("certs"))?);
        etcd.add_members(count)?;
        etcd.form().await
    }

    /// As [`Etcd::start`], but all Raft messages pass through the proxies of [`Etcd::links`].
    #[calamus_proto::compiled_once]
    pub async fn start_proxied(
        within: Option<&Path>,
        count: usize,
        flags: Vec<String>,
    ) -> Result<Etcd> {
        let mut etcd = Etcd::new(within, flags)?;
        etcd.add_members(count)?;
        etcd.network = Some(Network::start(&etcd.members, &etcd.peers).await?);
        etcd.form().await
    }

    fn new(within: Option<&Path>, flags: Vec<String>) -> Result<Etcd> {
        Ok(Etcd {
            members: Vec::new(),
            program: "etcd".into(),
            certificate: None,
            peers: Vec::new(),
            network: None,
            flags,
            home: temporary_home(within)?,
        })
    }

    fn add_members(&mut self, count: usize) -> Result<()> {
        for _ in 0..count {
            self.members.push(self.next_member()?);
            self.peers.push(self.url(&free_address()?));
        }
        Ok(())
    }

    /// The URL of a member's HOST:PORT.
    #[must_use]
    pub fn url(&self, address: &str) -> String {
        match self.certificate {
            Some(_) => format!("https://{address}"),
            None => format!("http://{address}"),
        }
    }

    /// With TLS, the directory that has `ca.crt`, `tls.crt` and `tls.key` for clients.
    #[must_use]
    pub fn certs(&self) -> Option<&Path> {
        Some(&self.certificate.as_ref()?.dir)
    }

    /// The credentials with which clients connect.
    #[must_use]
    pub fn credentials(&self) -> Credentials {
        match &self.certificate {
            Some(certificate) => certificate.credentials.clone(),
            None => Credentials::default(),
        }
    }

    async fn form(mut self) -> Result<Etcd> {
        for member in 0..self.members.len() {
            self.restart(member)?;
        }
        self.redundant().await?;
        Ok(self)
    }

    /// The proxies between the initial members.
    ///
    /// # Panics
    /// Unless the cluster was started by [`Etcd::start_proxied`].
    pub fn links(&self) -> &ProxyMesh {
        let network = self.network.as_ref();
        &network.expect("the cluster has proxies").links
    }

    /// The URL on which the member that advertises `peer` listens.
    fn listener(&self, peer: &str) -> String {
        let member = self.peers.iter().position(|known| known == peer);
        match (&self.network, member) {
            (Some(network), Some(member)) => format!("http://{}", network.listeners[member]),
            _ => peer.to_owned(),
        }
    }

    /// Returns the members' version, and fails unless it is one of etcd 3.7.
    pub async fn require_peer_release(&self) -> Result<String> {
        let status = wire::status(self.members[0].channel())
            .await
            .context("etcd does not tell its version")?;
        let version = status.version;
        if !version.starts_with(&format!("{PEER_RELEASE}.")) {
            let advice = "run this command by tests/go/with-etcd";
            return Err(Error::new(format!(
                "the etcd of the PATH is {version}, not {PEER_RELEASE}: {advice}"
            )));
        }
        Ok(version)
    }

    fn next_member(&self) -> Result<Node> {
        let mut member = Node::new(self.home.path(), &format!("e{}", self.members.len() + 1))?;
        member.call_with(self.credentials().dialer())?;
        Ok(member)
    }

    fn command(&self, member: &Node, peer: &str, peers: &[String], state: &str) -> Command {
        let cluster: Vec<String> = (1..)
            .zip(peers)
            .map(|(number, peer)| format!("e{number}={peer}"))
            .collect();
        let client = self.url(member.address());
        let mut command = Command::new(&self.program);
        if let Some(certificate) = &self.certificate {
            certificate.add_flags(&mut command);
        }
        command
            .args(["--name", member.name(), "--data-dir"])
            .arg(member.directory());
        command.args([
            "--listen-peer-urls",
            &self.listener(peer),
            "--initial-advertise-peer-urls",
            peer,
        ]);
        command.args([
            "--listen-client-urls",
            &client,
            "--advertise-client-urls",
            &client,
        ]);
        command.args([
            "--initial-cluster",
            &cluster.join(","),
            "--initial-cluster-state",
            state,
        ]);
        command
            .args(["--logger", "zap", "--log-level", "error"])
            .args(&self.flags);
        command
    }

    /// Starts a stopped member.
    pub fn restart(&mut self, member: usize) -> Result<()> {
        let command = self.command(
            &self.members[member],
            &self.peers[member],
            &self.peers,
            "new",
        );
        self.members[member]
            .start(command)
            .context(MUST_BE_INSTALLED)
    }

    /// Starts one extra member, after the caller has added its peer URL to the cluster.
    pub fn start_extra(&self, peer: &str) -> Result<Node> {
        let mut member = self.next_member()?;
        let mut peers = self.peers.clone();
        peers.push(peer.to_owned());
        let command = self.command(&member, peer, &peers, "existing");
        member.start(command)?;
        Ok(member)
    }

    /// Waits for a leader and returns it.
    pub async fn leader(&mut self) -> Result<usize> {
        let wait = Wait::until("an etcd member leads");
        loop {
            // A member that was cut off may still consider itself the leader of an older term.
            let statuses = self.statuses().await?.into_iter().enumerate();
            let leaders = statuses.filter(|(_, status)| wire::is_leader(status));
            if let Some((leader, _)) = leaders.max_by_key(|(_, status)| status.raft_term) {
                return Ok(leader);
            }
            wait.pause().await?;
        }
    }

    /// Waits for a leader and returns its term.
    pub async fn term(&mut self) -> Result<u64> {
        let wait = Wait::until("an etcd member leads");
        loop {
            let leaders = self.statuses().await?.into_iter().filter(wire::is_leader);
            if let Some(term) = leaders.map(|leader| leader.raft_term).max() {
                return Ok(term);
            }
            wait.pause().await?;
        }
    }

    /// Waits until every member knows a leader and has caught up.
    pub async fn redundant(&mut self) -> Result<()> {
        let wait = Wait::until("every etcd member has caught up");
        loop {
            let all = self.statuses().await?;
            let all_know_a_leader = all.iter().all(|one| one.leader != 0);
            if all_know_a_leader && caught_up(all.iter().map(|one| one.raft_applied_index)) {
                return Ok(());
            }
            wait.pause()
                .await
                .map_err(|timeout| self.members[0].error(timeout))?;
        }
    }

    /// A member that does not respond gets the default status, which names no leader.
    async fn statuses(&mut self) -> Result<Vec<StatusResponse>> {
        for member in &mut self.members {
            member.check_running()?;
        }
        let status =
            |member: &Node| tokio::time::timeout(STATUS_TIMEOUT, wire::status(member.channel()));
        let responses = futures::future::join_all(self.members.iter().map(status)).await;
        Ok(responses
            .into_iter()
            .map(|response| response.ok().and_then(Result::ok).unwrap_or_default())
            .collect())
    }
}
