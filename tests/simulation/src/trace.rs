//! The record of one run: the log lines of its nodes, its counts, and its report.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

pub use calamus_kernel::trace::note;
use calamus_kernel::trace::{hash, print};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::field::Field;
use tracing::span::{Attributes, Id};
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;

use crate::kernel;

/// How a run has ended. It is the last line of the run's output, as JSON.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// What is wrong, if anything.
    pub violation: Option<String>,
    pub hash: u64,
    pub simulated_seconds: f64,
    /// How often each fault and each notable event happened.
    pub counts: BTreeMap<String, u64>,
}

static COUNTS: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());

/// Counts an event for the summary, which shows what the runs have covered.
pub fn count(event: &str, times: u64) {
    if times == 0 {
        return;
    }
    *COUNTS.lock().entry(event.to_owned()).or_default() += times;
}

/// Ends the run, and the program, with a violation.
pub fn fail(violation: impl fmt::Display) -> ! {
    note(format_args!("VIOLATION: {violation}"));
    finish(Some(violation.to_string()))
}

/// Fails the run with a message unless the condition holds.
macro_rules! require {
    ($condition:expr, $($message:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            $crate::trace::fail(format!($($message)+));
        }
    };
}
pub(crate) use require;

/// Ends the run, and the program.
pub fn finish(violation: Option<String>) -> ! {
    let report = Report {
        violation,
        hash: hash(),
        simulated_seconds: kernel::now().as_secs_f64(),
        counts: COUNTS.lock().clone(),
    };
    let json = serde_json::to_string(&report).expect("a report is JSON");
    print(&format!("{json}\n"));
    kernel::as_carrier(|| std::process::exit(0))
}

/// Sends the log lines that pass `filter` to the trace, and makes every panic a violation.
pub fn capture(filter: Targets) {
    let subscriber = tracing_subscriber::registry().with(filter).with(LogLines);
    tracing::subscriber::set_global_default(subscriber).expect("there is one run in a process");
    std::panic::set_hook(Box::new(|panic| fail(panic)));
}

/// Each log line so far, with the name of its machine.
#[cfg(test)]
static LOGGED: Mutex<Vec<(String, String)>> = Mutex::new(Vec::new());

/// The log lines of a machine that contain `words`.
#[cfg(test)]
pub fn logged(machine: &str, words: &str) -> Vec<String> {
    let all = LOGGED.lock();
    let found = all
        .iter()
        .filter(|(name, line)| name == machine && line.contains(words));
    found.map(|(_, line)| line.clone()).collect()
}

struct LogLines;

/// The field `database` of a span, which the lines within that span show.
struct DatabaseName(String);

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for LogLines {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        attributes.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            if field.name() == "database"
                && let Some(span) = context.span(id)
            {
                span.extensions_mut()
                    .insert(DatabaseName(format!("{value:?}")));
            }
        });
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut line = event.metadata().level().to_string();
        for span in context.event_scope(event).into_iter().flatten() {
            if let Some(DatabaseName(name)) = span.extensions().get::<DatabaseName>() {
                let _ = write!(line, " in {name}:");
                break;
            }
        }
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(line, " {value:?}"),
                name => write!(line, " {name}={value:?}"),
            };
        });
        #[cfg(test)]
        LOGGED.lock().push((kernel::machine_name(), line.clone()));
        note(line);
    }
}
