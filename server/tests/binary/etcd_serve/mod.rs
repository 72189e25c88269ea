//! The program in place of etcd: under its name, with its flags, driven as its tools drive it.

mod directory;
mod etcd_files;
mod force;
mod founding;
mod kubeadm;
mod log;
mod members;
mod ports;
mod program;
mod removal;

use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use calamus_harness::process::clean_command;
use calamus_harness::{Wait, lazy_channel};
use calamus_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_proto::etcd::etcdserverpb::{Member, MemberListRequest, RangeRequest};
use tonic::transport::Channel;

use crate::common::{BINARY, LIMIT, Process, free_address, text};
use crate::etcd::put_request;

const READY: &str = "ready to serve client requests";

/// A temporary directory with a link named `etcd`.
struct Bed {
    temp: tempfile::TempDir,
}

/// The name and the addresses of a member.
struct Identity {
    name: &'static str,
    peer: String,
    client: String,
}

impl Identity {
    fn new(name: &'static str) -> Identity {
        Identity {
            name,
            peer: free_address(),
            client: free_address(),
        }
    }

    fn peer_url(&self) -> String {
        format!("http://{}", self.peer)
    }

    fn channel(&self) -> Channel {
        lazy_channel(&self.client, LIMIT).unwrap()
    }

    fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel())
    }

    async fn put(&self, key: &str) {
        KvClient::new(self.channel())
            .put(put_request(key, "v"))
            .await
            .unwrap();
    }

    async fn has(&self, key: &str) -> bool {
        let request = RangeRequest {
            key: key.to_owned().into(),
            ..RangeRequest::default()
        };
        KvClient::new(self.channel())
            .range(request)
            .await
            .unwrap()
            .get_ref()
            .count
            == 1
    }
}

/// The flag that lists these members.
fn initial_cluster(identities: &[&Identity]) -> String {
    let entries: Vec<String> = identities
        .iter()
        .map(|identity| format!("{}={}", identity.name, identity.peer_url()))
        .collect();
    format!("--initial-cluster={}", entries.join(","))
}

impl Bed {
    fn new() -> Bed {
        let temp = tempfile::tempdir().unwrap();
        symlink(BINARY, temp.path().join("etcd")).unwrap();
        Bed { temp }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    /// The link, unaffected by the variables of the test's environment.
    fn etcd(&self) -> Command {
        let mut command = clean_command(self.path("etcd"));
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ETCD_"))
        {
            command.env_remove(name);
        }
        command
            .env_remove("NOTIFY_SOCKET")
            .env("CALAMUS_RESERVE_MIB", "8");
        command
    }

    fn command(&self, identity: &Identity, flags: &[&str]) -> Command {
        let client_url = format!("http://{}", identity.client);
        let mut command = self.etcd();
        command.args([
            "--name",
            identity.name,
            "--data-dir",
            text(&self.path(identity.name)),
        ]);
        command.args([
            "--listen-peer-urls",
            &identity.peer_url(),
            "--initial-advertise-peer-urls",
            &identity.peer_url(),
        ]);
        command
            .args([
                "--listen-client-urls",
                &client_url,
                "--advertise-client-urls",
                &client_url,
            ])
            .args(flags);
        command
    }

    /// Runs `command` with a log of its own.
    fn run(&self, command: Command) -> Process {
        Process::spawn(
            command,
            &self.path(&format!("{:x}.log", rand::random::<u64>())),
        )
    }

    fn spawn(&self, identity: &Identity, flags: &[&str]) -> Process {
        self.run(self.command(identity, flags))
    }

    fn start(&self, identity: &Identity, flags: &[&str]) -> Process {
        let mut process = self.spawn(identity, flags);
        ready(&mut process);
        process
    }

    /// Starts a member that must refuse to run, and returns its log.
    fn refusal(&self, identity: &Identity, flags: &[&str]) -> String {
        let mut process = self.spawn(identity, flags);
        assert!(!process.wait().success());
        process.read_log()
    }
}

fn ready(process: &mut Process) {
    process.line("readiness", |line| line.contains(" is ready").then_some(()));
    process.wait_for_log(READY);
}

/// Waits until the list of members is as `wanted`, and returns it.
async fn members_when(channel: Channel, wanted: impl Fn(&[Member]) -> bool) -> Vec<Member> {
    let mut cluster = ClusterClient::new(channel);
    let wait = Wait::until("the members are as expected");
    loop {
        let answer = cluster.member_list(MemberListRequest::default()).await;
        match answer.map(|answer| answer.into_inner().members) {
            Ok(members) if wanted(&members) => return members,
            other => assert!(
                wait.pause().await.is_ok(),
                "the members are not as expected: {other:?}"
            ),
        }
    }
}

/// Waits until there are just `count` members, and all have started and vote. Returns their ids.
async fn voters(channel: Channel, count: usize) -> Vec<u64> {
    let votes = |member: &Member| !member.name.is_empty() && !member.is_learner;
    let members = members_when(channel, |members| {
        members.len() == count && members.iter().all(votes)
    })
    .await;
    members.iter().map(|member| member.id).collect()
}
