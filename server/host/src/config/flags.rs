//! Combines the flags of `calamus serve` with those in the configuration file, and says where each
//! value in force comes from.
//!
//! clap's declarations are the only list of flags. The file's values are checked by clap's own
//! parsers, and then become its defaults. So a new flag works in the file at once, and a flag
//! overrides its variable, which overrides the file.

use std::ffi::OsString;
use std::path::PathBuf;

use calamus_proto::v1::Setting;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command};

use super::file::ConfigFile;
use super::written_flags::in_file;
use super::{ServeConfig, without_empty_variables};
use crate::failure::{Exit, Failure};

/// The host's flags, with none required. The features add theirs to it, and the result is the
/// argument `declared` of the functions here.
pub fn of_host() -> Command {
    let command = Command::new("calamus serve").no_binary_name(true);
    ServeConfig::augment_args(command).mut_args(|arg| arg.required(false))
}

pub(super) fn default_matches(declared: &Command) -> ArgMatches {
    let command = declared.clone().mut_args(|arg| arg.env(None));
    let no_arguments: [&str; 0] = [];
    command
        .mut_arg("dir", may_be_empty)
        .get_matches_from(no_arguments)
}

/// Makes the empty path the default of a flag.
fn may_be_empty(arg: Arg) -> Arg {
    arg.value_parser(|text: &str| Ok::<_, String>(PathBuf::from(text)))
        .default_value("")
}

/// Whether [`resolve`] reads the environment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variables {
    Read,
    Ignore,
}

/// Combines the arguments of `calamus serve`, the environment and the file that they name. `dir` is
/// empty if none of them sets it.
pub fn resolve(
    declared: &Command,
    arguments: &[OsString],
    variables: Variables,
) -> Result<ServeConfig, Failure> {
    let wrong = |error: clap::Error| {
        let text = error.to_string();
        let first_line = text.lines().next().unwrap_or_default();
        let why = first_line.trim_start_matches("error: ");
        Failure::new("the flags are invalid", why, "see `calamus serve --help`")
            .with_exit(Exit::Usage)
    };
    let mut command = match variables {
        Variables::Read => without_empty_variables(declared.clone()),
        Variables::Ignore => declared.clone().mut_args(|arg| arg.env(None)),
    };
    let given = command
        .clone()
        .try_get_matches_from(arguments)
        .map_err(wrong)?;

    let file = ConfigFile::read(
        declared,
        given.get_one::<PathBuf>("config").map(PathBuf::as_path),
    )?;
    command = command.mut_args(|arg| {
        let written = file
            .flags
            .iter()
            .find(|flag| arg.get_long() == Some(&flag.long));
        match written {
            Some(flag) => arg.default_values(flag.values.clone()),
            None if arg.get_id() == "dir" && !given.contains_id("dir") => may_be_empty(arg),
            None => arg,
        }
    });
    let matches = command
        .clone()
        .try_get_matches_from(arguments)
        .map_err(wrong)?;

    let mut config = ServeConfig::of_matches(matches.clone()).map_err(wrong)?;
    config.settings = command
        .get_arguments()
        .filter_map(|arg| setting(arg, &matches, &file))
        .collect();
    config.fit_to_memory();
    config.settings.extend(file.target_lines.iter().cloned());
    config.arguments = Some(arguments.to_vec());
    config.file = Some(file);
    Ok(config)
}

fn setting(arg: &Arg, matches: &ArgMatches, file: &ConfigFile) -> Option<Setting> {
    let long = arg.get_long()?;
    let id = arg.get_id().as_str();
    let values: Vec<_> = matches
        .get_raw(id)
        .into_iter()
        .flatten()
        .map(|value| value.to_string_lossy())
        .collect();
    let written = file.flags.iter().find(|flag| flag.long == long);
    let source = match (matches.value_source(id), written) {
        (Some(ValueSource::CommandLine), _) => "flag".to_owned(),
        (Some(ValueSource::EnvVariable), _) => format!("variable {}", arg.get_env()?.display()),
        (_, Some(flag)) => in_file(flag.line),
        _ if arg.is_hide_set() => return None,
        _ => "default".to_owned(),
    };
    Some(Setting {
        name: long.replace('-', "_"),
        value: values.join(","),
        source,
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn resolved(text: &str, flags: &[&str]) -> ServeConfig {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        let arguments = ["--config".into(), file.path().into()]
            .into_iter()
            .chain(flags.iter().map(OsString::from));
        resolve(
            &of_host(),
            &arguments.collect::<Vec<_>>(),
            Variables::Ignore,
        )
        .unwrap()
    }

    #[test]
    fn a_flag_overrides_the_file_and_the_file_overrides_the_default() {
        let text = "dir = '/d'\nworkers = 3\nretention-mib = 7\nbootstrap = true\njoin = ['a:1', \
             'b:2']\ncerts = '/c'";
        let config = resolved(text, &["--workers", "5"]);
        assert_eq!(
            (config.dir.to_str(), config.workers, config.retention_mib),
            (Some("/d"), 5, 7)
        );
        assert_eq!(
            (config.bootstrap, config.hosts()),
            (true, vec!["a:1".to_owned(), "b:2".to_owned()])
        );
        assert_eq!(
            config.security.certificates.certs.as_deref(),
            Some(Path::new("/c"))
        );
        let source = |name: &str| {
            config
                .settings
                .iter()
                .find(|one| one.name == name)
                .unwrap()
                .source
                .clone()
        };
        assert_eq!(
            ["workers", "retention_mib", "token_s"].map(source),
            ["flag", "file, line 3", "default"]
        );
        assert_eq!(resolved(text, &["--join", "c:3"]).hosts(), ["c:3"]);
        assert!(
            resolved("join = []\nbootstrap = false", &[])
                .hosts()
                .is_empty()
        );
    }
}
