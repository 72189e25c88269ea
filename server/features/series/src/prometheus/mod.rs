//! Prometheus' remote write 1.0 and remote read. `docs/operations/prometheus.md` has the rules.
//!
//! | file | job |
//! | --- | --- |
//! | `http` | the paths, headers and statuses |
//! | `wire` | Prometheus' messages, and their compression |
//! | `received` | turns a write into appends, without its invalid series |
//! | `write`, `read` | the two calls |
//! | `tally` | the metrics |

#[cfg(test)]
mod fuzz_test;
mod http;
mod read;
mod received;
mod tally;
mod wire;
mod write;

use calamus_host::feature::Running;
use calamus_host::service::layers::LayerCalls;

pub use self::http::{READ, WRITE};
use self::tally::SharedTally;

#[derive(Clone)]
struct Remote {
    calls: LayerCalls,
    tally: SharedTally,
}

/// Serves [`WRITE`] and [`READ`].
pub fn start(calls: LayerCalls, running: &mut Running) {
    let tally = SharedTally::default();
    running.report(tally.clone());
    let writer = Remote { calls, tally };
    let reader = writer.clone();
    running.serve_posted(&WRITE, move |request| writer.clone().write(request));
    running.serve_posted(&READ, move |request| reader.clone().read(request));
}
