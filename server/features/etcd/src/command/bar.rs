//! The progress bar of an import or a download.

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

/// Hidden unless stderr is a terminal, and cleared on drop.
pub(super) fn bar(template: &str, length: u64) -> ProgressBar {
    let style = ProgressStyle::with_template(template)
        .expect("the template is well formed")
        .progress_chars("=> ");
    ProgressBar::new(length)
        .with_style(style)
        .with_finish(ProgressFinish::AndClear)
}
