//! The configuration file of a node (`calamus serve --config FILE`): any of its flags, and then the
//! backup targets.
//!
//! ```toml
//! dir = "/var/lib/calamus"
//! checkpoint_mib = 512
//!
//! [backup.targets.cold]
//! url = "s3://cold/calamus/eu-1"
//!
//! key_file = "/etc/calamus/backup.key"
//! full_every = "1week"
//! incremental_every = "1h"
//! limit_mib_s = 50
//! keep_chains = 4
//! test_every = "1week"
//!
//! [backup.targets.near]
//! url = "file:///var/backups/calamus"
//! ```
//!
//! A target is a named location for this node's backups. Clients can only name targets, so they
//! cannot make a node write to an arbitrary location. An invalid file is rejected before the node's
//! directory is touched. There is no default file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use calamus_proto::v1::Setting;
use clap::Command;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use toml::{Spanned, Table, Value};

use super::written_flags::{self, WrittenFlag};
use crate::backups::keys::KeySource;
use crate::backups::settings::{BackupSettings, UpkeepSettings, WholeTarget};
use crate::backups::targets::Targets;
use crate::failure::Failure;
use crate::names::node_name;
use crate::text::decode_text;

const MAX_BYTES: usize = 1 << 20;

/// The backup targets of a configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The `[backup]` table.
    #[serde(default)]
    pub backup: BackupSettings,
}

impl Settings {
    /// Reads `file`, or returns the defaults for `None`.
    ///
    /// # Errors
    /// If the file is unreadable, is not TOML, or has an invalid target. Its flags are not checked.
    pub fn read(file: Option<&Path>) -> Result<Settings, Failure> {
        let file = ConfigFile::read_with(None, file)?;
        file.check_keys()?;
        Ok(file.settings)
    }
}

/// A whole configuration file.
#[derive(Clone, Debug, Default)]
pub struct ConfigFile {
    pub flags: Vec<WrittenFlag>,
    pub settings: Settings,
    upkeep: BTreeMap<String, UpkeepSettings>,
    /// The settings of the targets as written, for `calamus config show`.
    pub target_lines: Vec<Setting>,
}

impl ConfigFile {
    /// Reads `file`, or returns an empty one for `None`. It may set the flags in `declared`.
    pub fn read(declared: &Command, file: Option<&Path>) -> Result<ConfigFile, Failure> {
        ConfigFile::read_with(Some(declared), file)
    }

    /// Without `declared`, the flags in the file are skipped.
    fn read_with(declared: Option<&Command>, file: Option<&Path>) -> Result<ConfigFile, Failure> {
        let Some(file) = file else {
            return Ok(ConfigFile::default());
        };
        let mut bytes = Vec::new();
        File::open(file)
            .and_then(|file| file.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes))
            .map_err(|error| {
                let what = format!("cannot read the configuration {}", file.display());
                Failure::new(
                    what,
                    error,
                    "check the path given to --config, and its permissions",
                )
            })?;

        let text = if bytes.len() > MAX_BYTES {
            Err("it has more than 1 MiB".to_owned())
        } else {
            decode_text(&bytes)
        };
        let parsed = text.and_then(|text| ConfigFile::parse(declared, &text));
        parsed.map_err(|why| {
            let next = "correct the file: first flags, as in `checkpoint_mib = 512`, then targets, \
                        as in the lines `[backup.targets.cold]` and `url = \"s3://cold/calamus\"`; \
                        see docs/operations/configuration.md";
            Failure::new(
                format!("the configuration {} is invalid", file.display()),
                why,
                next,
            )
        })
    }

    fn parse(declared: Option<&Command>, text: &str) -> Result<ConfigFile, String> {
        let mut top: BTreeMap<Spanned<String>, Value> =
            toml::from_str(text).map_err(|error| describe(declared, &error, text))?;
        top.remove("backup");
        let written = top.iter().map(|(name, value)| {
            (
                line_at(text, name.span().start),
                name.get_ref().as_str(),
                value,
            )
        });
        let mut file = ConfigFile::default();
        if let Some(declared) = declared {
            file.flags = written_flags::read(declared, written)?;
        }

        for (name, WholeTarget(settings, upkeep)) in targets_in(declared, text)? {
            node_name(&name).map_err(|why| {
                format!(
                    "the target `{name}`: {}",
                    why.replace("node name", "target's name")
                )
            })?;
            file.settings.backup.targets.insert(name.clone(), settings);
            file.upkeep.insert(name, upkeep);
        }
        for (name, entries) in targets_in::<BTreeMap<String, Spanned<Value>>>(declared, text)? {
            for (key, value) in entries {
                // A command may hold a secret.
                let shown = if key == "key_command" {
                    Some("(not shown)".into())
                } else {
                    written_flags::scalar(value.get_ref())
                };
                file.target_lines.push(Setting {
                    name: format!("backup.targets.{name}.{key}"),
                    value: shown.unwrap_or_default(),
                    source: written_flags::in_file(line_at(text, value.span().start)),
                });
            }
        }
        Ok(file)
    }

    /// Reads the key files. A command runs only on use: a key service that is down must not keep
    /// the node from starting.
    pub fn check_keys(&self) -> Result<(), Failure> {
        let keys = self
            .settings
            .backup
            .targets
            .values()
            .filter_map(|target| target.url.key.as_ref());
        for key in keys.filter(|key| matches!(key, KeySource::File(_))) {
            key.load()?;
            if let Some(warning) = key.exposure() {
                tracing::warn!("{warning}");
            }
        }
        Ok(())
    }

    pub fn targets(&self) -> Targets {
        Targets::with_upkeep(&self.settings.backup, &self.upkeep)
    }
}

/// Reads each table under `backup.targets` as a `T`, and ignores the flags.
fn targets_in<T: DeserializeOwned>(
    declared: Option<&Command>,
    text: &str,
) -> Result<BTreeMap<String, T>, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Backup<T> {
        targets: Option<BTreeMap<String, T>>,
    }
    #[derive(Deserialize)]
    struct Tables<T> {
        backup: Option<Backup<T>>,
    }
    let tables: Tables<T> =
        toml::from_str(text).map_err(|error| describe(declared, &error, text))?;
    Ok(tables
        .backup
        .and_then(|backup| backup.targets)
        .unwrap_or_default())
}

/// The number of the line that holds this offset, from 1.
fn line_at(text: &str, offset: usize) -> usize {
    text.bytes()
        .take(offset)
        .filter(|byte| *byte == b'\n')
        .count()
        + 1
}

/// Names the line and its setting, but does not quote the line: it may hold a secret.
fn describe(declared: Option<&Command>, error: &toml::de::Error, text: &str) -> String {
    let Some(number) = error.span().map(|span| line_at(text, span.start)) else {
        return error.message().to_owned();
    };
    let line = text.lines().nth(number - 1).unwrap_or_default();
    let setting = line.split_once('=').map(|(name, _)| name.trim());
    if let Some(name) = setting
        && declared.is_some_and(|declared| written_flags::exists(declared, name))
        && is_unknown_field(error)
    {
        return format!("line {number} ({name}): a flag must stand above the first `[table]`");
    }

    let setting = match setting {
        Some(name) if !name.contains(' ') => format!(" ({name})"),
        _ => String::new(),
    };
    let why = error.message().trim_end();
    format!("line {number}{setting}: {why}{}", hint(line))
}

/// Matches on text, because serde and toml report this error in no other form.
fn is_unknown_field(error: &toml::de::Error) -> bool {
    error.message().starts_with("unknown field")
}

/// Advice for a line with a common mistake; otherwise empty.
fn hint(line: &str) -> &'static str {
    let is_bare = |value: &str| {
        !value.trim_start().starts_with(['"', '\'', '[', '{'])
            && format!("v ={value}").parse::<Table>().is_err()
    };
    if line.starts_with("```") {
        "; remove the lines that begin with ```"
    } else if line.contains(['\u{a0}', '\u{200b}']) {
        "; it has an invisible or no-break space, so type it again"
    } else if line.contains(['\u{201c}', '\u{201d}', '\u{2018}', '\u{2019}']) {
        "; use straight quotes"
    } else if line
        .split_once('=')
        .is_some_and(|(_, value)| is_bare(value))
    {
        "; text needs quotes"
    } else {
        ""
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use calamus_fuzz::Fuzz;

    use super::*;
    use crate::backups::settings::ScheduleSettings;

    fn parse(text: &str) -> Result<Settings, String> {
        ConfigFile::parse(Some(&crate::config::flags::of_host()), text).map(|file| file.settings)
    }

    #[test]
    fn a_file_is_read_however_an_editor_saved_it() {
        let text = "[backup.targets.cold]\r\nurl = \"s3://cold/a\" # \u{e4} \u{1f980}\r\n";
        let wide =
            |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
        let saved = [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            wide(u16::to_le_bytes),
            wide(u16::to_be_bytes),
            [b"\xff\xfe".to_vec(), wide(u16::to_le_bytes)].concat(),
            [b"\xfe\xff".to_vec(), wide(u16::to_be_bytes)].concat(),
        ];
        for bytes in saved {
            assert_eq!(decode_text(&bytes).as_deref(), Ok(text));
        }
        assert!(parse(text).unwrap().backup.targets.contains_key("cold"));
        assert_eq!(decode_text(b""), Ok(String::new()));
        let why = decode_text(b"a = 1\nb = \"\xe4\"").unwrap_err();
        assert!(why.contains("line 2") && why.contains("UTF-8"), "{why}");
    }

    #[test]
    fn targets_have_names_and_locations() {
        let text = "[backup.targets.cold]\nurl = \"s3://cold/a\"\n[backup.targets.near]\nurl = \
             \"/var/backups\"\n";
        let targets = parse(text).unwrap().backup.targets;
        let urls: Vec<_> = targets
            .iter()
            .map(|(name, target)| (name.as_str(), target.url.to_string()))
            .collect();
        assert_eq!(
            urls,
            [
                ("cold", "s3://cold/a".to_owned()),
                ("near", "/var/backups".to_owned())
            ]
        );
        assert_eq!(parse("").unwrap(), Settings::default());
        assert!(!targets["cold"].schedule().is_set());
    }

    #[test]
    fn a_schedule_accepts_durations_with_units() {
        let text = "[backup.targets.a]\nurl = \"/a\"\nfull_every = \"1week\"\nincremental_every = \
                    \"1h 30m\"\nlimit_mib_s = 3";
        let schedule = parse(text).unwrap().backup.targets["a"].schedule();
        let seconds = |seconds: u64| Some(Duration::from_secs(seconds));
        let wanted = ScheduleSettings {
            full_every: seconds(7 * 86_400),
            incremental_every: seconds(5400),
            bytes_per_second: Some(3 << 20),
        };
        assert_eq!(schedule, wanted);
    }

    #[test]
    fn the_error_names_the_invalid_setting() {
        for (text, named) in [
            ("backup", "expected"),
            ("[backups]", "backups"),
            ("[backup.targets.a]\nurl = \"s3://b\"\nspeed = 1", "speed"),
            ("[backup.targets.a]", "url"),
            (
                "[backup.targets.a]\nurl = \"/a\"\nkeep_chains = 2",
                "add full_every",
            ),
            (
                "[backup.targets.a]\nurl = \"/a\"\nfull_every = \"1h\"\nkeep_chains = 0",
                "line 4 (keep_chains)",
            ),
            (
                "[backup.targets.a]\nurl = \"/a\"\nworkers = 2",
                "line 3 (workers): a flag must stand above",
            ),
            (
                "\nworker = 2",
                "line 2 (worker): there is no such setting; is it `workers`?",
            ),
            ("workers\u{a0}= 2", "no-break space"),
            ("name = \u{201c}a\u{201d}", "straight quotes"),
            ("```toml\nworkers = 2\n```", "remove the lines"),
            ("workers = 0", "line 1 (workers): 0 is not in 1..=64"),
            ("workers = [1, 2]", "one value"),
            ("workers = 1.5", "one value"),
            ("bootstrap = \"no\"", "true or false"),
            ("as = \"king\"", "voter, learner, observer"),
            ("dir = \"data\"", "absolute path"),
            ("listen = \"7001\"", "HOST:PORT"),
            ("log = \"verbose\"", "verbose"),
            ("config = \"/b.toml\"", "no such setting"),
            ("seed_mib_s = 1\nseed-mib-s = 2", "twice"),
            (
                "seed_from = \"backup:s3://key:sesame@b\"",
                "line 1 (seed_from)",
            ),
            ("[backup.targets.a]\nurl = \"gs://b\"", "gs"),
            ("[backup.targets.a]\nurl = \"backups\"", "absolute path"),
            (
                "[backup.targets.a]\nurl = \"/a\"\nfull_every = \"often\"",
                "often",
            ),
            (
                "[backup.targets.a]\nurl = \"/a\"\nfull_every = \"0s\"",
                "less than a second",
            ),
            (
                "[backup.targets.a]\nurl = \"/a\"\nlimit_mib_s = 0",
                "limit_mib_s",
            ),
            ("[backup.targets.\"a b\"]\nurl = \"/a\"", "a b"),
            (
                "[backup.targets.a]\nurl = \"s3://key:sesame@b\"",
                "line 2 (url)",
            ),
            (
                "[backup.targets.a]\nurl = \"/a\"\nkey_comand = \"echo sesame\"",
                "key_comand",
            ),
            (
                "[backup.targets.a]\nurl = \"/a\"\nkey_file = \"a.key\"",
                "absolute path",
            ),
        ] {
            let why = parse(text).expect_err(text);
            assert!(
                why.contains(named) && !why.contains("sesame"),
                "{text}: {why}"
            );
        }
    }

    #[test]
    fn fuzz_config_file() {
        const SAMPLE: &str = r#"dir = "/var/lib/calamus"
checkpoint_mib = 512
listen = "127.0.0.1:7001"

[backup.targets.cold]
url = "s3://cold/calamus"
key_file = "/etc/calamus/backup.key"
full_every = "1week"
incremental_every = "1h"
limit_mib_s = 50
keep_chains = 4

[backup.targets.near]
url = "file:///var/backups/calamus"
"#;
        let declared = crate::config::flags::of_host();
        let flags = declared.get_arguments().filter_map(clap::Arg::get_long);
        let words = flags.map(|flag| format!("\n{} = ", flag.replace('-', "_")));
        let fuzz = Fuzz::new([SAMPLE]).words(words).words(["[]", "{}", "true"]);
        fuzz.mutations(300).max_bytes(8192).run_on_text(|text| {
            let file = ConfigFile::parse(Some(&declared), text).ok()?;
            let without_flags = ConfigFile::parse(None, text).expect("it has less to check");
            assert_eq!(without_flags.settings, file.settings);
            Some(())
        });
    }
}
