//! Runs the commands of Calamus, and reads their results.

use std::process::Stdio;

use anyhow::{Context, Result, bail};
use serde::de::DeserializeOwned;
use tokio::process::Command;

use crate::refusal::Refusal;

/// The exit code of a command that has run, and whose answer is no.
const ANSWER_IS_NO: i32 = 4;

/// The command `calamus` with these first arguments.
pub fn calamus(arguments: &[&str]) -> Command {
    let mut command = Command::new("calamus");
    command.args(arguments);
    command
}

/// What a command has left.
pub struct Ended {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

/// Runs a command to its end. It is killed if the caller gives up.
pub async fn run(command: &mut Command) -> Result<Ended> {
    let running = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let program = command.as_std().get_program().display().to_string();
    let output = running.await.context(format!("cannot run {program}"))?;
    Ok(Ended {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}

impl Ended {
    /// All that it has printed.
    fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr).trim().to_owned()
    }

    /// Returns what it has printed, or fails with that.
    pub fn success(&self) -> Result<String> {
        if self.code != Some(0) {
            bail!(self.text());
        }
        Ok(self.text())
    }

    /// For a restore or a recovery, whose directory is usable even if a database is missing.
    pub fn report(&self) -> Result<String> {
        if !matches!(self.code, Some(0 | ANSWER_IS_NO)) {
            return Err(Refusal::error(self.text()));
        }
        Ok(self.text())
    }

    /// The result of a command with `--json`, whether its answer is yes or no.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        if !matches!(self.code, Some(0 | ANSWER_IS_NO)) {
            bail!(self.text());
        }
        serde_json::from_str(&self.stdout).context("a command has printed unexpected JSON")
    }
}
