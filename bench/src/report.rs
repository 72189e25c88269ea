//! Prints results, tables and marks.

use comfy_table::{CellAlignment, Table, presets};
use serde_json::json;

/// A figure of a summary, with its limit if it has one.
#[derive(Clone, Debug, PartialEq)]
pub struct Mark {
    pub what: String,
    pub found: f64,
    /// Whether `bound` is a minimum rather than a maximum.
    at_least: bool,
    bound: Option<f64>,
}

impl Mark {
    /// A figure without a limit.
    pub fn figure(what: impl Into<String>, found: f64) -> Mark {
        Mark {
            what: what.into(),
            found,
            at_least: false,
            bound: None,
        }
    }

    pub fn at_least(what: impl Into<String>, found: f64, bound: f64) -> Mark {
        Mark {
            what: what.into(),
            found,
            at_least: true,
            bound: Some(bound),
        }
    }

    pub fn at_most(what: impl Into<String>, found: f64, bound: f64) -> Mark {
        Mark {
            what: what.into(),
            found,
            at_least: false,
            bound: Some(bound),
        }
    }

    pub fn reached(&self) -> bool {
        match self.bound {
            None => true,
            Some(bound) if self.at_least => self.found >= bound,
            Some(bound) => self.found <= bound,
        }
    }

    pub fn text(&self) -> String {
        let Some(bound) = self.bound else {
            return format!("{}: {:.2}", self.what, self.found);
        };
        let word = if self.reached() { "reached" } else { "MISSED " };
        let sense = if self.at_least { "least" } else { "most" };
        format!(
            "{word}  {}: {:.2}, to be at {sense} {bound}",
            self.what, self.found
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

/// Prints the summary of a run.
pub fn print_marks(json: bool, marks: &[Mark]) {
    if !json && !marks.is_empty() {
        println!("\nSummary");
    }
    marks
        .iter()
        .for_each(|mark| print_line(json, &format!("  {}", mark.text()), &mark.json()));
}

/// The figures of one contender or round.
pub struct Column {
    name: String,
    figures: Vec<(&'static str, f64)>,
}

impl Column {
    pub fn new(name: impl Into<String>) -> Column {
        Column {
            name: name.into(),
            figures: Vec::new(),
        }
    }

    pub fn add(&mut self, what: &'static str, figure: f64) {
        self.figures.push((what, figure));
    }

    fn get(&self, what: &str) -> f64 {
        let found = self.figures.iter().find(|(name, _)| *name == what);
        found.map_or(f64::NAN, |(_, figure)| *figure)
    }
}

/// Prints columns side by side. Two columns also get the ratio of the first to the second.
pub fn print_table(columns: &[Column]) {
    println!("{}", table(columns));
}

fn table(columns: &[Column]) -> Table {
    let mut header = vec![""];
    header.extend(columns.iter().map(|column| column.name.as_str()));
    if columns.len() == 2 {
        header.push("ratio");
    }
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(header);
    // A contender that has failed lacks its last figures.
    let longest = columns.iter().max_by_key(|column| column.figures.len());
    for &(what, _) in longest.iter().flat_map(|column| &column.figures) {
        let mut figures: Vec<f64> = columns.iter().map(|column| column.get(what)).collect();
        if let [first, second] = figures[..] {
            figures.push(first / second);
        }
        let mut row = vec![what.to_owned()];
        row.extend(figures.into_iter().map(cell));
        table.add_row(row);
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

fn cell(figure: f64) -> String {
    if !figure.is_finite() {
        return "-".to_owned();
    }
    let decimals = if figure < 100.0 { 2 } else { 0 };
    format!("{figure:.decimals$}")
}

/// The middle value, or the mean of the two in the middle. Panics if there are no values.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
}

pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[test]
fn a_table_has_ratios_only_for_figures_of_both_columns() {
    let mut ours = Column::new("ours");
    let mut theirs = Column::new("theirs");
    ours.add("rate", 300.0);
    theirs.add("rate", 200.0);
    theirs.add("restart", 2.0);
    let text = table(&[ours, theirs]).to_string();
    let words: Vec<&str> = text.split_whitespace().collect();
    assert_eq!(
        words.join(" "),
        "ours theirs ratio rate 300 200 1.50 restart - 2.00 -"
    );
}
