//! Commands that read a node's directory directly and never modify it, and the helpers they share.

pub mod check;
pub mod journal;
pub mod page;
pub mod salvage;

use std::io::IsTerminal;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::{Disk, RealDisk};
use calamus_engine::OpenError;
use calamus_engine::care::verify::Progress;
use calamus_engine::replica::Engine;
use calamus_host::failure::{Exit, Failure};
use indicatif::{ProgressBar, ProgressStyle};

use crate::common::print;

/// Returns the disk to read `dir` from, or fails with `what` if `dir` is not a node's directory.
///
/// Call this first: locking an unrelated directory would leave a lock file in it.
fn node_disk(dir: &Path, what: &str) -> Result<Arc<dyn Disk>, Failure> {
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
