//! What stands in a node's configuration file (`calamus serve --config FILE`): what has a structure, and so does not fit into
//! flags. Everything else is a flag or a variable, see [`crate::config`].
//!
//! ```toml
//! [backup.targets.cold]
//! url = "s3://cold/calamus/eu-1"
//!
//! full_every = "1week"
//! incremental_every = "1h"
//! limit_mib_s = 50
//!
//! [backup.targets.near]
//! url = "file:///var/backups/calamus"
//! ```
//!
//! A target is a place that this node may write backups to, under a name. A client names a target, never a place: so it
//! cannot make a node write anywhere. What is not understood is refused before the node's directory is touched. There is no
//! file by default.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;

use crate::backup::place::PlaceUrl;
use crate::config::node_name;
use crate::failure::Failure;

/// A configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// What is said of backups.
    #[serde(default)]
    pub backup: BackupSettings,
}

/// What is said of backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupSettings {
    /// Places that backups may go to, by name.
    #[serde(default)]
    pub targets: BTreeMap<String, TargetSettings>,
}

/// A place that backups may go to.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TargetSettings {
    /// Where it is.
    #[serde(deserialize_with = "place")]
    pub url: PlaceUrl,
    /// How often a full backup is made there; not by schedule if it is not said.
    #[serde(default, deserialize_with = "duration")]
    pub full_every: Option<Duration>,
    /// How often what was committed since is added; not by schedule if it is not said.
    #[serde(default, deserialize_with = "duration")]
    pub incremental_every: Option<Duration>,
    /// How much a backup by schedule copies at most, in MiB a second; without a bound if it is not said.
    #[serde(default)]
    pub limit_mib_s: Option<NonZeroU32>,
}

/// When backups are made without being asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScheduleSettings {
    /// The time between two full ones.
    pub full_every: Option<Duration>,
    /// The time between two of any kind.
    pub incremental_every: Option<Duration>,
    /// How many bytes a second are copied at most.
    pub bytes_per_second: Option<u64>,
}

impl TargetSettings {
    /// When backups are made there.
    #[must_use]
    pub fn schedule(&self) -> ScheduleSettings {
        ScheduleSettings {
            full_every: self.full_every,
            incremental_every: self.incremental_every,
            bytes_per_second: self.limit_mib_s.map(|mib| u64::from(mib.get()) << 20),
        }
    }
}

impl ScheduleSettings {
    /// Whether there is anything to do.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.full_every.is_some() || self.incremental_every.is_some()
    }
}

fn duration<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(deserializer)?;
    match humantime::parse_duration(&text) {
        Ok(every) if every >= Duration::from_secs(1) => Ok(Some(every)),
        Ok(_) => Err(serde::de::Error::custom(format!("`{text}` is less than a second"))),
        Err(error) => {
            Err(serde::de::Error::custom(format!("`{text}` is no time: {error}; as in 1week, 1day, 1h, 30m")))
        }
    }
}

fn place<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<PlaceUrl, D::Error> {
    let place: PlaceUrl = String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)?;
    match place.directory() {
        Some(path) if path.is_relative() => Err(serde::de::Error::custom(format!(
            "`{place}` depends on where the node is started; write the whole path of a directory"
        ))),
        _ => Ok(place),
    }
}

impl Settings {
    /// Reads a file; no file says nothing.
    ///
    /// # Errors
    /// When it cannot be read, or says what is not understood.
    pub fn read(file: Option<&Path>) -> Result<Settings, Failure> {
        let Some(file) = file else { return Ok(Settings::default()) };
        let bytes = std::fs::read(file).map_err(|error| {
            Failure::new(
                format!("cannot read the configuration {}", file.display()),
                error,
                "check the path given to --config, and its permissions",
            )
        })?;
        text_of(&bytes).and_then(|text| Settings::parse(&text)).map_err(|why| {
            Failure::new(
                format!("the configuration {} is not understood", file.display()),
                why,
                "correct it; as an example, a file with the lines `[backup.targets.cold]` and `url = \"s3://cold/calamus\"` is \
                 complete, and docs/operations/backup.md says what else may stand there",
            )
        })
    }

    fn parse(text: &str) -> Result<Settings, String> {
        let settings: Settings = toml::from_str(text).map_err(|error| error.to_string().trim_end().to_owned())?;
        for name in settings.backup.targets.keys() {
            node_name(name)
                .map_err(|why| format!("the target `{name}`: {}", why.replace("node name", "target's name")))?;
        }
        Ok(settings)
    }
}

/// The text of a file, however an editor has saved it: as UTF-8 or as UTF-16, with a mark of that in front or without. A
/// setting has no character 0, so bytes of 0 say which half of a UTF-16 character comes first.
fn text_of(bytes: &[u8]) -> Result<String, String> {
    let units = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.chunks(2).map(|pair| unit([pair[0], pair.get(1).copied().unwrap_or(0)])).collect();
        String::from_utf16(&units).map_err(|_| "it is saved as UTF-16, and damaged; save it as UTF-8".to_owned())
    };
    match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => text_of(rest),
        [0xff, 0xfe, rest @ ..] => units(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => units(rest, u16::from_be_bytes),
        [1..=255, 0, ..] => units(bytes, u16::from_le_bytes),
        [0, 1..=255, ..] => units(bytes, u16::from_be_bytes),
        _ => String::from_utf8(bytes.to_vec()).map_err(|error| {
            let before = &bytes[..error.utf8_error().valid_up_to()];
            let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
            format!("line {line} has a character that is not saved as UTF-8; save the file as UTF-8")
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_however_an_editor_saved_it() {
        let text = "[backup.targets.cold]\r\nurl = \"s3://cold/a\" # \u{e4} \u{1f980}\r\n";
        let wide = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
        let saved = [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            wide(u16::to_le_bytes),
            wide(u16::to_be_bytes),
            [b"\xff\xfe".to_vec(), wide(u16::to_le_bytes)].concat(),
            [b"\xfe\xff".to_vec(), wide(u16::to_be_bytes)].concat(),
        ];
        for bytes in saved {
            assert_eq!(text_of(&bytes).as_deref(), Ok(text));
        }
        assert!(Settings::parse(text).unwrap().backup.targets.contains_key("cold"));
        assert_eq!(text_of(b""), Ok(String::new()));
        let why = text_of(b"a = 1\nb = \"\xe4\"").unwrap_err();
        assert!(why.contains("line 2") && why.contains("UTF-8"), "{why}");
    }

    #[test]
    fn targets_have_names_and_places() {
        let text = "[backup.targets.cold]\nurl = \"s3://cold/a\"\n[backup.targets.near]\nurl = \"/var/backups\"\n";
        let targets = Settings::parse(text).unwrap().backup.targets;
        let urls: Vec<_> = targets.iter().map(|(name, target)| (name.as_str(), target.url.to_string())).collect();
        assert_eq!(urls, [("cold", "s3://cold/a".to_owned()), ("near", "/var/backups".to_owned())]);
        assert_eq!(Settings::parse("").unwrap(), Settings::default());
        assert!(!targets["cold"].schedule().is_set());
    }

    #[test]
    fn a_schedule_is_said_in_words() {
        let text = "[backup.targets.a]\nurl = \"/a\"\nfull_every = \"1week\"\nincremental_every = \"1h 30m\"\n\
                    limit_mib_s = 3";
        let schedule = Settings::parse(text).unwrap().backup.targets["a"].schedule();
        let seconds = |seconds: u64| Some(Duration::from_secs(seconds));
        let wanted = ScheduleSettings {
            full_every: seconds(7 * 86_400),
            incremental_every: seconds(5400),
            bytes_per_second: Some(3 << 20),
        };
        assert_eq!(schedule, wanted);
    }

    #[test]
    fn what_is_not_understood_is_refused_and_named() {
        for (text, named) in [
            ("backup", "expected"),
            ("[backups]", "backups"),
            ("[backup.targets.a]\nurl = \"s3://b\"\nspeed = 1", "speed"),
            ("[backup.targets.a]", "url"),
            ("[backup.targets.a]\nurl = \"gs://b\"", "gs"),
            ("[backup.targets.a]\nurl = \"backups\"", "whole path"),
            ("[backup.targets.a]\nurl = \"/a\"\nfull_every = \"often\"", "often"),
            ("[backup.targets.a]\nurl = \"/a\"\nfull_every = \"0s\"", "less than a second"),
            ("[backup.targets.a]\nurl = \"/a\"\nlimit_mib_s = 0", "limit_mib_s"),
            ("[backup.targets.\"a b\"]\nurl = \"/a\"", "a b"),
        ] {
            let why = Settings::parse(text).expect_err(text);
            assert!(why.contains(named), "{text}: {why}");
        }
    }
}
