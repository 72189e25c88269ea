//! The commands of `docs/guide/command-line.md`, and the shell.

mod counters;
mod keys;
mod prompt;
mod scripts;
mod terminal;

use std::io::{Seek, Write};
use std::process::{Command, Output};

use serde_json::Value;
use tempfile::TempDir;

use crate::common::{Node, calamus, stderr, stdout};

/// One node, and a folder in which commands run.
struct Bed {
    node: Node,
    temp: TempDir,
}

impl Bed {
    fn new() -> Bed {
        let temp = tempfile::tempdir().unwrap();
        let node = Node::bootstrap(&temp.path().join("n1"));
        Bed { node, temp }
    }

    /// The command for a line whose words are separated by spaces.
    fn command(&self, line: &str) -> Command {
        let mut command = calamus(&Vec::from_iter(line.split(' ')));
        command.env("CALAMUS_ENDPOINTS", &self.node.address);
        command.current_dir(self.temp.path());
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    /// Asserts the exit code, and returns stdout followed by stderr.
    #[track_caller]
    fn exits(&self, code: i32, line: &str) -> String {
        let output = self.run(line);
        checked(code, &output) + &stderr(&output)
    }

    #[track_caller]
    fn works(&self, line: &str) -> String {
        checked(0, &self.run(line))
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        let output = self.run(&format!("{line} --json"));
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    }
}

/// Asserts the exit code, and returns stdout.
#[track_caller]
fn checked(code: i32, output: &Output) -> String {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    stdout(output)
}

/// Runs a command with this input on stdin.
fn feed(mut command: Command, input: impl AsRef<[u8]>) -> Output {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(input.as_ref()).unwrap();
    file.rewind().unwrap();
    command.stdin(file).output().unwrap()
}
