//! Reads the files of `bench/drivers/layers_data.py`, which names their sources.

use std::env;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use serde::Deserialize;

use super::options::LayersArgs;

pub const FLIGHTS: &str = "flights.jsonl";
pub const WEATHER: &str = "weather.txt";
pub const TEXTS: &str = "texts.txt";
pub const RECORDING: &str = "node.jsonl";

/// The lines of a file. There is at least one.
#[derive(Clone)]
pub struct Lines(Arc<[Bytes]>);

impl Lines {
    pub fn read(args: &LayersArgs, name: &str) -> Result<Lines> {
        let folder = args.data.clone().or_else(default_folder);
        let path = folder
            .context("there is no home folder; pass --data")?
            .join(name);
        let shown = path.display();
        let hint = format!("cannot read {shown}; run bench/drivers/layers_data.py first");
        let text = std::fs::read_to_string(&path).context(hint)?;
        ensure!(!text.is_empty(), "{shown} is empty");
        let lines = text.lines().map(|line| Bytes::from(line.to_owned()));
        Ok(Lines(lines.collect()))
    }

    pub fn count(&self) -> u64 {
        self.0.len() as u64
    }

    /// After the last line, the lines repeat.
    pub fn get(&self, number: u64) -> &Bytes {
        &self.0[(number % self.count()) as usize]
    }

    pub fn text(&self, number: u64) -> &str {
        str::from_utf8(self.get(number)).expect("the file was read as text")
    }
}

fn default_folder() -> Option<PathBuf> {
    let cache = match env::var_os("XDG_CACHE_HOME") {
        Some(cache) if !cache.is_empty() => PathBuf::from(cache),
        _ => env::home_dir()?.join(".cache"),
    };
    Some(cache.join("calamus-layers"))
}

/// The fields of a flight that the main index holds. They sort as in that index.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flight {
    pub dest: String,
    /// Minutes. A cancelled flight has none.
    pub dep_delay: Option<i32>,
}
