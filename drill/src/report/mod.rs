//! The report of a drill, as one self-contained HTML page.
//!
//! ```text
//! page    the table of verdicts, and a section for each scenario
//! plot    a timeline as SVG: throughput, latency, roles and faults
//! series  counts responses per time slice
//! html    escapes and formats text
//! style   the light and dark styles
//! ```

mod html;
mod page;
mod plot;
mod series;
mod style;

#[cfg(test)]
mod page_test;

pub use page::{About, page};
