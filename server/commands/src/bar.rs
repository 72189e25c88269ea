//! A progress bar on stderr for backups, restores and verification.

use std::io::IsTerminal;
use std::ops::ControlFlow;

use calamus_engine::backup::BackupProgress;
use calamus_host::backups::describe;
use calamus_proto::v1;
use indicatif::{ProgressBar, ProgressStyle};

use crate::interrupt;

/// A progress bar. It is cleared on drop.
pub struct Bar(ProgressBar);

impl Bar {
    /// The bar is hidden unless `wanted` is set and stderr is a terminal.
    #[must_use]
    pub fn new(wanted: bool) -> Self {
        if !wanted || !std::io::stderr().is_terminal() {
            return Self(ProgressBar::hidden());
        }
        let style = ProgressStyle::with_template(
            "{msg} [{bar:32}] {bytes}/{total_bytes}  {elapsed} elapsed",
        );
        let style = style
            .expect("the template is well formed")
            .progress_chars("=> ");
        Self(ProgressBar::new(0).with_style(style))
    }

    /// A progress callback for the engine. It cancels after a signal ([`interrupt`]).
    pub fn show(&self, at: BackupProgress) -> ControlFlow<()> {
        self.update(&describe::progress(&at));
        if interrupt::is_requested() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }

    /// Shows a progress message.
    pub fn update(&self, at: &v1::BackupProgress) {
        self.0.set_length(at.total_bytes);
        self.0.set_position(at.done_bytes);
        let left = at
            .left_seconds
            .map_or_else(|| "?".to_owned(), |left| format!("{left}"));
        let rate = crate::table::bytes(at.bytes_per_second);
        self.0
            .set_message(format!("{}, {rate}/s, {left} s left", at.stage));
    }

    /// Replaces the text next to the bar.
    pub fn set_message(&self, text: String) {
        self.0.set_message(text);
    }

    /// Writes a line to stderr, above the bar.
    pub fn line(&self, line: &str) {
        self.0.suspend(|| eprintln!("{line}"));
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}
