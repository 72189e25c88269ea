//! Commands that read a node's directory directly and never modify it, and the helpers they share.

mod all;
pub mod check;
pub mod journal;
pub mod page;
pub mod salvage;

use std::io::IsTerminal;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::{Disk, RealDisk};
use calamus_engine::OpenError;
use calamus_engine::offline::verify::Progress;
use calamus_engine::replica::Engine;
use calamus_host::failure::{Exit, Failure};
use calamus_proto::DEFAULT_DATABASE;
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

pub use self::all::{copy_json, labels};
use crate::common::print;
use crate::credentials::{DATABASE_VARIABLE, warn};

const NAME_THE_DIRECTORY: &str = "this command reads the database in the given directory; a named \
                                  database is in DIR/databases/ID, and `calamus database list \
                                  --json` shows its id; `check` and `salvage` also take \
                                  --all-databases";

// Answers `--database` with what to do instead.
#[derive(Clone, Debug, Args)]
struct NoDatabase {
    #[arg(long = "database", hide = true, value_parser = only_default, value_name = "NAME")]
    _name: Option<String>,
}

fn only_default(name: &str) -> Result<String, &'static str> {
    if name != DEFAULT_DATABASE {
        return Err(NAME_THE_DIRECTORY);
    }
    Ok(name.to_owned())
}

/// Warns if the variable names a database, but `dir` is not the directory of a named one.
fn warn_of_database_variable(dir: &Path) {
    let is_chosen =
        std::env::var_os(DATABASE_VARIABLE).is_some_and(|name| name != DEFAULT_DATABASE);
    let is_of_named = dir
        .parent()
        .is_some_and(|parent| parent.ends_with("databases"));
    if is_chosen && !is_of_named {
        warn(&format!(
            "{DATABASE_VARIABLE} is ignored: {NAME_THE_DIRECTORY}"
        ));
    }
}

/// Returns the disk to read `dir` from, or fails with `what` if `dir` is not a node's directory.
///
/// Call this first: locking an unrelated directory would leave a lock file in it.
fn node_disk(dir: &Path, what: &str) -> Result<Arc<dyn Disk>, Failure> {
    warn_of_database_variable(dir);
    let disk = RealDisk::new();
    match Engine::exists(&disk, dir) {
        Ok(true) => Ok(Arc::new(disk)),
        Ok(false) => Err(Failure::new(
            what,
            "it holds no node.meta",
            "pass a node's directory, such as calamus-dev/n1",
        )),
        Err(error) => Err(Failure::new(
            what,
            error,
            "check the path and its permissions",
        )),
    }
}

fn open_advice(error: &OpenError) -> &'static str {
    match error {
        OpenError::Locked(_) => {
            "stop the node first: a running node changes the files while they are read"
        }
        _ => "check the path, the permissions and the disk",
    }
}

/// Returns a callback that draws a progress bar if stderr is a terminal. Dropping the callback
/// clears the bar.
///
/// `trees` and `pages` label those two phases.
fn progress_bar(enabled: bool, trees: &'static str, pages: &'static str) -> impl FnMut(Progress) {
    let bar = if enabled && std::io::stderr().is_terminal() {
        ProgressBar::new(0)
    } else {
        ProgressBar::hidden()
    };
    let style = ProgressStyle::with_template("{msg} [{bar:40}] {pos}/{len} pages")
        .expect("the template is valid");
    bar.set_style(style.progress_chars("=> "));
    move |progress| match progress {
        Progress::Frames(read) => bar.set_message(format!("reading the journal ({read} frames)")),
        Progress::Trees(done) => bar.set_message(format!("{trees} ({done} done)")),
        Progress::Pages { done, total } => {
            bar.set_message(pages);
            bar.set_length(u64::from(total));
            bar.set_position(u64::from(done));
        }
        _ => {}
    }
}

/// Prints a report, and returns [`Exit::No`] unless it is `clean`.
fn print_report(text: String, clean: bool) -> Result<Exit, Failure> {
    print(text + "\n", if clean { Exit::Done } else { Exit::No })
}
