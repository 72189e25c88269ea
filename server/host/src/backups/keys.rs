//! The keys of encrypted backups, from a file or a command. No error quotes them.
//!
//! Either gives lines of 64 hex digits. The first key encrypts, and every key decrypts, so a key is
//! replaced by putting a new one first. Empty lines and comments that begin with `#` are ignored.

use std::fmt;
use std::io::Read;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

pub use super::encrypted::key_name;
use crate::failure::Failure;
use crate::text::decode_text;

pub type Key = [u8; 32];

const COMMAND_LIMIT: Duration = Duration::from_secs(30);
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

/// Where the keys come from. They are fetched for every use, so a new key needs no restart.
#[derive(Clone, PartialEq, Eq)]
pub enum KeySource {
    File(PathBuf),
    /// A shell command that prints them.
    Command(String),
}

/// Omits the command, which may hold a secret.
impl fmt::Debug for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeySource::File(path) => write!(f, "the backup key file {}", path.display()),
            KeySource::Command(..) => f.write_str("the command for the backup key"),
        }
    }
}

impl KeySource {
    /// The source that one of two settings names; `None` if neither does.
    pub fn of(
        file: Option<PathBuf>,
        command: Option<String>,
    ) -> Result<Option<KeySource>, &'static str> {
        match (file, command) {
            (Some(_), Some(_)) => Err("give a key file or a key command, not both"),
            (file, command) => Ok(file
                .map(KeySource::File)
                .or(command.map(KeySource::Command))),
        }
    }

    /// Returns at least one key.
    pub fn load(&self) -> Result<Vec<Key>, Failure> {
        let unusable = |why: String| {
            let next = "a key is a line of 64 hex digits; `calamus backup key FILE` creates one";
            Failure::new(format!("cannot use {self:?}"), why, next)
        };
        match self {
            KeySource::File(path) => parse(&calamus_tls::files::read(path)?).map_err(unusable),
            KeySource::Command(command) => run(command)
                .and_then(|output| parse(&output))
                .map_err(unusable),
        }
    }

    /// A warning if other users may read the file.
    pub fn exposure(&self) -> Option<String> {
        let KeySource::File(path) = self else {
            return None;
        };
        calamus_tls::files::exposure(path)
    }
}

fn run(command: &str) -> Result<Vec<u8>, String> {
    let child = Command::new("sh")
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn();
    let mut child = child.map_err(|error| format!("cannot start sh: {error}"))?;
    let stdout = child.stdout.take().expect("it is piped");
    let (sender, output) = mpsc::channel();
    let reader = std::thread::Builder::new()
        .name("backup-key".into())
        .spawn(move || {
            let mut bytes = Vec::new();
            let read = stdout.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes);
            let _ = sender.send(read.map(|_| bytes));
        });

    let began = Instant::now();
    if reader.is_ok()
        && let Ok(output) = output.recv_timeout(COMMAND_LIMIT)
    {
        while began.elapsed() < COMMAND_LIMIT {
            match child.try_wait().map_err(|error| error.to_string())? {
                Some(status) if status.success() => {
                    return output.map_err(|error| error.to_string());
                }
                Some(status) => return Err(format!("it ended with {status}")),
                None => std::thread::sleep(Duration::from_millis(2)),
            }
        }
    }

    let _ = child.kill();
    let _ = child.wait();
    Err(format!(
        "it did not finish within {} s",
        COMMAND_LIMIT.as_secs()
    ))
}

fn parse(bytes: &[u8]) -> Result<Vec<Key>, String> {
    let mut keys = Vec::new();
    for (line, number) in decode_text(bytes)?.lines().zip(1..) {
        let digits = line.split('#').next().unwrap_or_default().trim();
        if !digits.is_empty() {
            let key: Key = hex::FromHex::from_hex(digits)
                .map_err(|_| format!("line {number} is not a key"))?;
            keys.push(key);
        }
    }
    if keys.is_empty() {
        Err("it gives no key".to_owned())
    } else {
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::Fuzz;

    use super::*;

    #[test]
    fn keys_are_read_however_they_were_saved_and_never_quoted() {
        let text = format!(
            "\u{feff}# new\r\n{} \r\n\r\n{} # old\r\n",
            "0A".repeat(32),
            "0b".repeat(32)
        );
        for saved in [
            text.clone().into_bytes(),
            text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        ] {
            assert_eq!(parse(&saved), Ok(vec![[10; 32], [11; 32]]));
        }
        let load = |command: &str| {
            KeySource::of(None, Some(command.to_owned()))
                .unwrap()
                .unwrap()
                .load()
        };
        assert_eq!(
            load(&format!("echo {}", "0c".repeat(32))),
            Ok(vec![[12; 32]])
        );
        for (command, why) in [
            ("echo sesame", "line 1 is not a key"),
            ("exit 3 # sesame", "status: 3"),
            ("true", "no key"),
        ] {
            let error = load(command).unwrap_err().to_string();
            assert!(error.contains(why) && !error.contains("sesame"), "{error}");
        }
    }

    #[test]
    fn fuzz_key_file() {
        let text = format!("\u{feff}{} # new\r\n\n{}", "0A".repeat(32), "0b".repeat(32));
        let as_utf_16 =
            |text: &str| -> Vec<u8> { text.encode_utf16().flat_map(u16::to_be_bytes).collect() };
        Fuzz::new([as_utf_16(&text), text.into_bytes()]).run(|bytes| {
            let keys = parse(bytes).ok()?;
            let text = format!("\u{feff}{}", decode_text(bytes).unwrap());
            assert_eq!(parse(&as_utf_16(&text)), Ok(keys));
            Some(())
        });
    }
}
