//! Prints results and marks (performance targets).

use serde_json::json;

/// A performance target and the measured value.
#[derive(Clone, Debug, PartialEq)]
pub struct Mark {
    pub what: String,
    pub found: f64,
    /// Whether `bound` is a minimum rather than a maximum.
    pub at_least: bool,
    pub bound: f64,
}

impl Mark {
    pub fn at_least(what: impl Into<String>, found: f64, bound: f64) -> Mark {
        Mark {
            what: what.into(),
            found,
            at_least: true,
            bound,
        }
    }

    pub fn at_most(what: impl Into<String>, found: f64, bound: f64) -> Mark {
        Mark {
            what: what.into(),
            found,
            at_least: false,
            bound,
        }
    }

    pub fn reached(&self) -> bool {
        if self.at_least {
            self.found >= self.bound
        } else {
            self.found <= self.bound
        }
    }

    pub fn text(&self) -> String {
        let word = if self.reached() { "reached" } else { "MISSED " };
        let sense = if self.at_least { "least" } else { "most" };
        format!(
            "{word}  {}: {:.2}, to be at {sense} {}",
            self.what, self.found, self.bound
        )
    }

    pub fn json(&self) -> serde_json::Value {
        json!({ "mark": self.what, "found": self.found, "bound": self.bound, "reached": self.reached() })
    }
}

/// Prints one result, as text or as a JSON line.
pub fn print_line(json: bool, text: &str, value: &serde_json::Value) {
    if json {
        println!("{value}")
    } else {
        println!("{text}")
    }
}

/// Prints each mark as reached or missed.
pub fn print_marks(json: bool, marks: &[Mark]) {
    if !json && !marks.is_empty() {
        println!("\nMarks");
    }
    marks
        .iter()
        .for_each(|mark| print_line(json, &format!("  {}", mark.text()), &mark.json()));
}

/// The middle value, or the mean of the two in the middle. Panics if there are no values.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
}

pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
