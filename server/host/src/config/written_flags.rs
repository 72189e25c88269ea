//! Reads the flags of `calamus serve` from the configuration file, and checks them with clap's own
//! parsers.

use std::error::Error;
use std::path::{Path, PathBuf};

use clap::error::ContextKind;
use clap::{Arg, ArgAction, Command};
use toml::Value;

use crate::process::log;

/// A flag in the file.
#[derive(Clone, Debug)]
pub struct WrittenFlag {
    /// Without the leading dashes.
    pub(super) long: String,
    pub(super) values: Vec<String>,
    pub(super) line: usize,
}

fn find<'c>(command: &'c Command, name: &str) -> Option<&'c Arg> {
    command
        .get_arguments()
        .find(|arg| arg.get_long() == Some(&name.replace('_', "-")) && name != "config")
}

pub(super) fn exists(declared: &Command, name: &str) -> bool {
    find(declared, name).is_some()
}

pub(super) fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Integer(number) => Some(number.to_string()),
        _ => None,
    }
}

/// Checks the top-level entries of a file, each with its line.
pub(super) fn read<'t>(
    declared: &Command,
    written: impl Iterator<Item = (usize, &'t str, &'t Value)>,
) -> Result<Vec<WrittenFlag>, String> {
    let mut written: Vec<_> = written.collect();
    written.sort_by_key(|(line, ..)| *line);
    let command = declared.clone().mut_args(|arg| arg.env(None));
    let mut flags = Vec::<WrittenFlag>::new();
    for (line, name, value) in written {
        let long = name.replace('_', "-");
        let at = |why| format!("line {line} ({}): {why}", name.escape_debug());
        if flags.iter().any(|flag| flag.long == long) {
            return Err(at("it is set twice".to_owned()));
        }
        flags.push(WrittenFlag {
            values: values_of(&command, &long, value).map_err(at)?,
            long,
            line,
        });
    }
    Ok(flags)
}

fn values_of(command: &Command, long: &str, value: &Value) -> Result<Vec<String>, String> {
    let parse = |text: &str| {
        command
            .clone()
            .try_get_matches_from([format!("--{long}={text}")])
    };
    let Some(arg) = find(command, long) else {
        let similar = parse("1")
            .err()
            .and_then(|error| Some(error.get(ContextKind::SuggestedArg)?.to_string()));
        let similar = similar.map(|flag| {
            format!(
                "; is it `{}`?",
                flag.trim_start_matches('-').replace('-', "_")
            )
        });
        return Err(format!(
            "there is no such setting{}",
            similar.unwrap_or_default()
        ));
    };

    let values = match (arg.get_action(), value) {
        (ArgAction::SetTrue, Value::Boolean(is_set)) => return Ok(vec![is_set.to_string()]),
        (ArgAction::SetTrue, _) => return Err("it takes true or false, without quotes".to_owned()),
        (_, Value::Boolean(is_set)) if arg.is_require_equals_set() => {
            Some(vec![is_set.to_string()])
        }
        (ArgAction::Append, Value::Array(list)) => list.iter().map(scalar).collect(),
        (_, value) => scalar(value).map(|text| vec![text]),
    };
    let values = values.ok_or("it takes one value: text in quotes, or a whole number")?;

    for text in &values {
        let matches = parse(text).map_err(|error| why_invalid(&error))?;
        let is_path = matches
            .try_get_one::<PathBuf>(arg.get_id().as_str())
            .is_ok();
        let is_keyword = long == "audit" && ["log", "off"].contains(&text.as_str());
        if is_path && !is_keyword && Path::new(text).is_relative() {
            return Err("it is relative to the working directory; use an absolute path".to_owned());
        }
        if long == "log" {
            log::check_filter(text)?;
        }
    }
    Ok(values)
}

/// Explains why clap has rejected a value.
fn why_invalid(error: &clap::Error) -> String {
    if let Some(cause) = error.source() {
        return cause.to_string();
    }
    match error.get(ContextKind::ValidValue) {
        Some(valid) if !valid.to_string().is_empty() => format!("it takes one of {valid}"),
        _ => "it is empty; give it a value, or remove the line".to_owned(),
    }
}

/// The source of a setting in this line of the file.
pub(super) fn in_file(line: usize) -> String {
    format!("file, line {line}")
}
