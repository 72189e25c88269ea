//! A cluster with each kind of database, and the ways to trouble it.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};

use super::DATABASES;
use super::displays::Observer;
use crate::common::{BackupBed, Node, Process, THREE, run_json, run_ok, text, wait_for};
use crate::operate::http;

const FLAGS: [&str; 2] = ["--database-idle-s=1", "--etcd"];

pub struct Scene {
    pub observer: Observer,
    nodes: [Node; 3],
    /// It keeps the database `open` in use.
    _watch: Process,
    bed: BackupBed,
}

impl Scene {
    pub fn start() -> Scene {
        let bed = BackupBed::new("incremental_every = '2s'\nfull_every = '1day'");
        let nodes = bed.cluster(THREE, [&FLAGS; 3]);
        let at_first = format!("--endpoints={}", nodes[0].address);
        for name in &DATABASES[1..] {
            run_ok(&["database", "create", name, &at_first]);
            run_ok(&["put", "t", "k", "v", "--database", name, &at_first]);
        }
        let dropped = run_json(&["database", "drop", "dropped", "--yes", &at_first]);
        let observer = Observer {
            address: nodes[0].address.clone(),
            dropped_id: dropped.unwrap()["id"].as_str().unwrap().to_owned(),
        };
        let watch = ["watch", "t", "--database=open", &at_first];
        Scene {
            observer,
            nodes,
            _watch: Process::start(&watch, &bed.dir("watch.log")),
            bed,
        }
    }

    fn succeed(&self, arguments: &[&str]) {
        let output = self.observer.run(arguments);
        assert!(output.status.success(), "{output:?}");
    }

    pub fn signal(&self, node: usize, signal: Signal) {
        let id = self.nodes[node].process.id();
        kill_process(Pid::from_raw(id as i32).unwrap(), signal).unwrap();
    }

    pub fn end(&mut self, node: usize, signal: Signal) {
        self.nodes[node].process.end(signal);
    }

    /// Returns once the nodes are ready.
    pub fn restart(&mut self, nodes: &[usize], more: &[&str]) {
        let flags = [&["--config", text(&self.bed.config)], &FLAGS, more].concat();
        for node in nodes {
            self.nodes[*node] = Node::spawn(&self.bed.dir(THREE[*node]), &flags);
        }
        for node in nodes {
            self.nodes[*node].ready();
        }
    }

    pub fn restart_last(&mut self, flags: &[&str]) {
        self.end(2, Signal::TERM);
        self.restart(&[2], flags);
    }

    pub fn lose_dropped_copy(&mut self) {
        self.end(2, Signal::TERM);
        let databases = self.bed.dir("n3").join("databases");
        let folder = databases.join(&self.observer.dropped_id);
        fs::remove_dir_all(&folder).unwrap();
        self.restart(&[2], &[]);
        wait_for("the copy is made again", || folder.exists().then_some(()));
        // The displays' time limit begins once the new copy has joined its group.
        self.succeed(&["cluster", "wait", "--all-databases", "--for=60"]);
    }

    /// Calls `Cluster.Freeze` on each copy of `default` and of `open`.
    pub fn freeze(&self, is_frozen: bool) {
        let message = [0, 0, 0, 0, 2, 8, u8::from(is_frozen)];
        for node in &self.nodes {
            for path in ["", "/databases/open"] {
                let head = format!(
                    "POST {path}/calamus.v1.Cluster/Freeze HTTP/1.1\r\nHost: {}\r\n\
                     Content-Type: application/grpc-web",
                    node.address
                );
                let (_, answer) = http(&node.address, &head, &message);
                assert!(answer.contains("grpc-status:0"), "{answer}");
            }
        }
    }

    /// Raises or disarms NOSPACE in the live databases.
    pub fn set_alarms(&self, action: &str) {
        let request = format!(r#"{{"action": "{action}", "memberID": "1", "alarm": "NOSPACE"}}"#);
        for path in ["", "/databases/open", "/databases/closed"] {
            let head = format!("POST {path}/v3/maintenance/alarm HTTP/1.1\r\nHost: a");
            let (status, answer) = http(&self.observer.address, &head, request.as_bytes());
            assert_eq!(status, 200, "{answer}");
        }
    }

    /// Leaves the live named databases with more data than their quota.
    pub fn fill(&self) {
        let value = "v".repeat(100_000);
        for name in &DATABASES[1..3] {
            for key in 0..12 {
                self.succeed(&["put", "t", &key.to_string(), &value, "--database", name]);
            }
        }
        self.set_quotas("--max-mib=1");
    }

    pub fn set_quotas(&self, flag: &str) {
        for name in &DATABASES[1..3] {
            self.succeed(&["database", "set", name, flag]);
        }
    }

    pub fn break_backups(&self) {
        fs::rename(self.bed.dir("backups"), self.bed.dir("moved")).unwrap();
        fs::write(self.bed.dir("backups"), "no folder").unwrap();
        for name in &DATABASES[..3] {
            self.succeed(&["put", "t", "k", "unsaved", "--database", name]);
        }
    }
}
