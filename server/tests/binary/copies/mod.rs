//! Every kind of state through every way in which it is copied or moved.
//!
//! `table` has a row for each kind that a layer declares, and each test of `ways` takes all rows.

mod files;
mod table;
mod ways;

use std::process::Output;

use crate::common::{BackupBed, Node, run, stderr, stdout};

/// A database that commands can ask.
#[derive(Clone)]
struct Remote {
    address: String,
    database: &'static str,
}

impl Remote {
    fn of(node: &Node) -> Remote {
        Remote {
            address: node.address.clone(),
            database: "default",
        }
    }

    /// Creates a database beside this one.
    fn create(&self, database: &'static str) -> Remote {
        self.ok(&format!("database create {database}"));
        Remote {
            database,
            ..self.clone()
        }
    }

    /// No word of the line may hold a space.
    fn run(&self, line: &str) -> Output {
        let mut words: Vec<_> = line.split(' ').collect();
        words.extend(["--endpoints", &self.address, "--database", self.database]);
        run(&words)
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", stderr(&output));
        stdout(&output)
    }

    #[track_caller]
    fn refuses(&self, line: &str, cause: &str) {
        let output = self.run(line);
        assert!(
            !output.status.success() && stderr(&output).contains(cause),
            "{line}: {output:?}"
        );
    }
}

fn lone_node(bed: &BackupBed, name: &str) -> (Node, Remote) {
    let node = bed.bootstrap(name, &["--etcd"]);
    let remote = Remote::of(&node);
    (node, remote)
}

fn path(bed: &BackupBed, name: &str) -> String {
    bed.dir(name).display().to_string()
}
