//! `--enable-log-rotation`: a full `etcd.log` becomes `etcd-2026-01-31T12-00-00.000.log`.
//!
//! etcd gives its old logs the same names, so the limits also cover those that it has left. No
//! file with another name is removed.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use chrono::{DateTime, NaiveDateTime, TimeDelta, Utc};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Map, Value};

use super::append_to;
use crate::serve::values;

const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";
const DEFAULT_MIB: u64 = 100;

/// `--log-rotation-config-json`. For the old logs, 0 is no limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Limits {
    size_bytes: u64,
    age_days: u64,
    old_logs: u64,
    compresses: bool,
}

impl Limits {
    pub fn parse(text: &str) -> Result<Limits, String> {
        let object: Map<String, Value> = serde_json::from_str(text)
            .map_err(|error| format!(r#"it takes JSON such as {{"maxsize": 100}}: {error}"#))?;
        let mut limits = Limits::default();
        for (key, value) in object.iter().filter(|(_, value)| !value.is_null()) {
            let number = values::number(&value.to_string())
                .and_then(|number| u64::try_from(number.max(0)).ok())
                .ok_or_else(|| format!("{key} takes a whole number"));
            match key.to_ascii_lowercase().as_str() {
                "maxsize" => limits.size_bytes = number?.saturating_mul(1 << 20),
                "maxage" => limits.age_days = number?,
                "maxbackups" => limits.old_logs = number?,
                "compress" => {
                    limits.compresses = value.as_bool().ok_or("compress takes true or false")?
                }
                _ => {}
            }
        }
        if limits.size_bytes == 0 {
            limits.size_bytes = DEFAULT_MIB << 20;
        }
        Ok(limits)
    }
}

/// A log file that begins again when it is full, but never within a line.
pub struct RotatedFile {
    path: PathBuf,
    limits: Limits,
    file: File,
    is_within_line: bool,
}

impl RotatedFile {
    pub fn open(path: &Path, limits: Limits) -> io::Result<RotatedFile> {
        let path = std::path::absolute(path)?;
        fs::create_dir_all(path.with_file_name(""))?;
        Ok(RotatedFile {
            file: append_to(&path, 0o600)?,
            path,
            limits,
            is_within_line: false,
        })
    }

    /// What the name of an old log has before and after its time.
    fn affixes(&self) -> (String, String) {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let (stem, extension) = name.split_at(name.rfind('.').unwrap_or(name.len()));
        (format!("{stem}-"), extension.to_owned())
    }

    /// The newest comes first.
    fn old_logs(&self) -> io::Result<Vec<(NaiveDateTime, PathBuf)>> {
        let (prefix, suffix) = self.affixes();
        let time_of = |path: &Path| {
            let rest = path.file_name()?.to_str()?.strip_prefix(&prefix)?;
            let (time, ending) = NaiveDateTime::parse_and_remainder(rest, TIME_FORMAT).ok()?;
            matches!(ending.strip_prefix(&suffix)?, "" | ".gz").then_some(time)
        };
        let mut found = Vec::new();
        for entry in fs::read_dir(self.path.with_file_name(""))? {
            let path = entry?.path();
            found.extend(time_of(&path).map(|time| (time, path)));
        }
        found.sort_by(|a, b| b.cmp(a));
        Ok(found)
    }

    fn rotate(&mut self) -> io::Result<()> {
        let now = DateTime::<Utc>::from(SystemTime::now()).naive_utc();
        // The names stay distinct and in order, whatever the clock does.
        let time = match self.old_logs()?.first() {
            Some((newest, _)) => now.max(*newest + TimeDelta::milliseconds(1)),
            None => now,
        };
        let (prefix, suffix) = self.affixes();
        let name = format!("{prefix}{}{suffix}", time.format(TIME_FORMAT));
        if self.path.exists() {
            fs::rename(&self.path, self.path.with_file_name(name))?;
        }
        self.file = append_to(&self.path, self.file.metadata()?.mode())?;
        if let Err(error) = self.tidy(now) {
            tracing::warn!(%error, "cannot remove or compress an old log");
        }
        Ok(())
    }

    /// Removes before it compresses, so that a full disk gets space.
    fn tidy(&self, now: NaiveDateTime) -> io::Result<()> {
        let Limits {
            age_days,
            old_logs,
            compresses,
            ..
        } = self.limits;
        let mut kept = Vec::new();
        for (time, path) in self.old_logs()? {
            let days = u64::try_from((now - time).num_days()).unwrap_or(0);
            let is_too_old = age_days > 0 && days >= age_days;
            let is_too_many = old_logs > 0 && kept.len() as u64 >= old_logs;
            if is_too_old || is_too_many {
                fs::remove_file(path)?;
            } else {
                kept.push(path);
            }
        }
        for path in kept {
            if compresses && path.extension() != Some("gz".as_ref()) {
                compress(&path)?;
            }
        }
        Ok(())
    }
}

fn compress(path: &Path) -> io::Result<()> {
    let mut source = File::open(path)?;
    let mut name = path.as_os_str().to_owned();
    name.push(".gz");
    let mode = source.metadata()?.mode();
    let target = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(&name)?;
    if let Err(error) = write_compressed(&mut source, target) {
        // The fragment would count as an old log, and displace a whole one.
        let _ = fs::remove_file(name);
        return Err(error);
    }
    fs::remove_file(path)
}

fn write_compressed(source: &mut File, target: File) -> io::Result<()> {
    let mut encoder = GzEncoder::new(target, Compression::fast());
    io::copy(source, &mut encoder)?;
    encoder.finish()?.sync_all()
}

impl Write for RotatedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let is_full = self.file.metadata()?.len() + bytes.len() as u64 > self.limits.size_bytes;
        if is_full && !self.is_within_line {
            self.rotate()?;
        }
        let written = self.file.write(bytes)?;
        self.is_within_line = !bytes[..written].ends_with(b"\n");
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use flate2::read::GzDecoder;

    use super::*;

    fn small_log(dir: &Path, json: &str) -> RotatedFile {
        let limits = Limits {
            size_bytes: 4,
            ..Limits::parse(json).unwrap()
        };
        RotatedFile::open(&dir.join("etcd.log"), limits).unwrap()
    }

    #[test]
    fn the_newest_logs_are_kept_compressed_and_with_whole_lines() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = small_log(dir.path(), r#"{"MaxBackups": 2, "compress": true}"#);
        for piece in ["one\n", "two\n", "thre", "e\n", "end\n"] {
            log.write_all(piece.as_bytes()).unwrap();
        }
        let unpack =
            |(_, path)| io::read_to_string(GzDecoder::new(File::open(path).unwrap())).unwrap();
        let old: Vec<String> = log.old_logs().unwrap().into_iter().map(unpack).collect();
        assert_eq!(old, ["three\n", "two\n"]);
        assert_eq!(fs::read_to_string(&log.path).unwrap(), "end\n");
    }

    #[test]
    fn a_failed_compression_leaves_no_fragment() {
        let dir = tempfile::tempdir().unwrap();
        // A directory can be opened, but not read.
        let unreadable = dir.path().join("old.log");
        fs::create_dir(&unreadable).unwrap();
        compress(&unreadable).unwrap_err();
        assert!(!dir.path().join("old.log.gz").exists());
    }

    #[test]
    fn only_logs_are_removed_for_their_age() {
        let dir = tempfile::tempdir().unwrap();
        let paths = [
            "etcd-2001-02-03T04-05-06.007.log",
            "etcd-2001-02-03T04-05-06.007.log.saved",
            "etcd-events.log",
        ]
        .map(|name| dir.path().join(name));
        for path in &paths {
            fs::write(path, "").unwrap();
        }
        let mut log = small_log(dir.path(), r#"{"maxage": 7}"#);
        log.write_all(b"one\n").unwrap();
        log.write_all(b"two\n").unwrap();
        assert_eq!(paths.map(|path| path.exists()), [false, true, true]);
        assert_eq!(log.old_logs().unwrap().len(), 1);
    }

    #[test]
    fn a_wrong_limit_is_named() {
        assert!(
            Limits::parse(r#"{"maxsize": "big"}"#)
                .unwrap_err()
                .contains("maxsize")
        );
        assert!(Limits::parse("100").unwrap_err().contains("JSON"));
    }
}
