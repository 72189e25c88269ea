//! A control plane of three, with the flags and the kinds of certificates that kubeadm writes.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use calamus_harness::lazy_channel_with;
use calamus_proto::etcd::etcdserverpb::RangeRequest;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use calamus_tls::{Dialer, Files, Role, Tls};
use tonic::transport::Channel;

use super::etcd_files::write_member;
use super::members::{EXISTING, add, promote};
use super::{Bed, Identity, members_when, ready, voters};
use crate::common::{LIMIT, Process, free_address, text, wait_for};
use crate::etcd::put_request;

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fixtures/certificates")
        .join(name)
}

struct Machine {
    identity: Identity,
    /// kubeadm listens for clients on loopback too.
    loopback: String,
    metrics: String,
}

impl Machine {
    fn new(name: &'static str) -> Machine {
        Machine {
            identity: Identity::new(name),
            loopback: free_address(),
            metrics: free_address(),
        }
    }

    fn peer_url(&self) -> String {
        format!("https://{}", self.identity.peer)
    }

    /// Runs the command of the manifest. `cluster` has the members so far, this one included.
    fn spawn(&self, bed: &Bed, cluster: &[&Machine]) -> Process {
        let Identity { name, client, .. } = &self.identity;
        let listed: Vec<_> = cluster
            .iter()
            .map(|one| format!("{}={}", one.identity.name, one.peer_url()))
            .collect();
        let file = |flag: &str, name: &str| format!("--{flag}={}", text(&fixture(name)));
        let mut command = bed.etcd();
        command.args([
            format!("--advertise-client-urls=https://{client}"),
            file("cert-file", "server.crt"),
            "--client-cert-auth=true".to_owned(),
            format!("--data-dir={}", text(&bed.path(name))),
            "--feature-gates=InitialCorruptCheck=true".to_owned(),
            format!("--initial-advertise-peer-urls={}", self.peer_url()),
            format!("--initial-cluster={}", listed.join(",")),
            file("key-file", "shared.key"),
            format!(
                "--listen-client-urls=https://{},https://{client}",
                self.loopback
            ),
            format!("--listen-metrics-urls=http://{}", self.metrics),
            format!("--listen-peer-urls={}", self.peer_url()),
            format!("--name={name}"),
            file("peer-cert-file", "peer.crt"),
            "--peer-client-cert-auth=true".to_owned(),
            file("peer-key-file", "shared.key"),
            file("peer-trusted-ca-file", "ca.crt"),
            "--snapshot-count=10000".to_owned(),
            file("trusted-ca-file", "ca.crt"),
            "--watch-progress-notify-interval=5s".to_owned(),
        ]);
        if cluster.len() > 1 {
            command.arg(EXISTING);
        }
        bed.run(command)
    }

    fn start(&self, bed: &Bed, cluster: &[&Machine]) -> Process {
        let mut process = self.spawn(bed, cluster);
        ready(&mut process);
        process
    }

    /// A connection with the certificate of the API server.
    fn channel(&self) -> Channel {
        let files = Files::trusting(fixture("ca.crt"))
            .presenting(fixture("api.crt"), fixture("shared.key"));
        lazy_channel_with(
            &Dialer::new(Tls::load(files, Role::Client).unwrap()),
            &self.loopback,
            LIMIT,
        )
        .unwrap()
    }

    async fn has(&self, key: &'static str) -> bool {
        let request = RangeRequest {
            key: key.into(),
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

    fn passes_probe(&self, path: &str) -> bool {
        let mut socket = TcpStream::connect(&self.metrics).unwrap();
        write!(
            socket,
            "GET {path} HTTP/1.1\r\nhost: probe\r\nconnection: close\r\n\r\n"
        )
        .unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        response.starts_with("HTTP/1.1 200") && response.ends_with("\r\n\r\nok\n")
    }
}

#[tokio::test]
#[ignore = "long"]
async fn init_and_two_joins_need_only_another_program() {
    let bed = Bed::new();
    let machines = ["cp1", "cp2", "cp3"].map(Machine::new);
    let all = machines.each_ref();
    let mut processes = vec![all[0].start(&bed, &all[..1])];
    KvClient::new(all[0].channel())
        .put(put_request("/registry/k", "v"))
        .await
        .unwrap();
    for (index, joining) in all.iter().enumerate().skip(1) {
        let through = all[index - 1].channel();
        let added = add(through.clone(), &joining.peer_url(), true)
            .await
            .unwrap();
        assert_eq!(added.peer_ur_ls, [joining.peer_url()]);
        processes.push(joining.spawn(&bed, &all[..=index]));
        promote(through.clone(), added.id).await;
        assert!(voters(through, index + 1).await.contains(&added.id));
    }
    for machine in all {
        let url = format!("https://{}", machine.identity.client);
        members_when(machine.channel(), |members| {
            members.iter().any(|member| member.client_ur_ls == [&*url])
        })
        .await;
        wait_for("the probes", || {
            (machine.passes_probe("/livez") && machine.passes_probe("/readyz")).then_some(())
        });
    }
    let without_tls = KvClient::new(all[0].identity.channel())
        .put(put_request("k", "v"))
        .await;
    assert!(without_tls.is_err());

    // The manifest of the first member lists only itself, for ever.
    drop(processes.remove(0));
    processes.push(all[0].start(&bed, &all[..1]));
    voters(all[0].channel(), 3).await;
    assert!(all[2].has("/registry/k").await);
}

#[tokio::test]
#[ignore = "long"]
async fn the_manifest_starts_on_a_snapshot_that_was_restored_without_flags() {
    let bed = Bed::new();
    let machine = Machine::new("cp1");
    let default = Identity::new("default");
    write_member(&bed.path("cp1"), &default, &[&default], &["k"], &[]);
    let _process = machine.start(&bed, &[&machine]);
    assert!(machine.has("k").await);
}
