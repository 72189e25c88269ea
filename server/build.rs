//! Writes the list of the features: the dependencies in `Cargo.toml` whose names begin with
//! `feature-`. So a new feature needs one line there, and no other.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::{env, fs};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=Cargo.toml");
    let manifest = fs::read_to_string("Cargo.toml")?;
    let mut names = BTreeSet::new();
    for line in manifest.lines() {
        // `cargo package` gives each dependency a table of its own.
        let line = line.trim_start_matches("[dependencies.");
        let key = line.split([' ', '=', '.', ']']).next().unwrap_or_default();
        if key.starts_with("feature-") {
            names.insert(key.replace('-', "_"));
        }
    }

    let mut list = String::from("&[");
    for name in names {
        list += &format!("{name}::feature, ");
    }
    list += "]";
    fs::write(
        PathBuf::from(env::var("OUT_DIR")?).join("features.rs"),
        list,
    )?;
    Ok(())
}
