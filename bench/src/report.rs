//! Named figures, and the one table in which all benchmarks print them.

use std::fmt::{self, Display, Formatter};

use comfy_table::{CellAlignment, presets};
use serde_json::json;

/// The output lists single rounds only up to this number.
pub const MOST_LISTED_ROUNDS: usize = 30;

/// How the values of all rounds become one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Combine {
    Median,
    Mean,
    Sum,
    Least,
    Most,
}

#[derive(Debug)]
struct Figure {
    name: String,
    combine: Combine,
    /// There is at least one.
    values: Vec<f64>,
}

impl Figure {
    fn combined(&self) -> f64 {
        let values = self.values.iter().copied();
        match self.combine {
            Combine::Median => median(values.collect()),
            Combine::Mean => values.sum::<f64>() / self.values.len() as f64,
            Combine::Sum => values.sum(),
            Combine::Least => values.fold(f64::NAN, f64::min),
            Combine::Most => values.fold(f64::NAN, f64::max),
        }
    }
}

/// What a contender has measured, in one round or in many. A name keeps all its values.
#[derive(Debug, Default)]
pub struct Figures(Vec<Figure>);

impl Figures {
    /// Adds a value to a figure that is the median of its values.
    pub fn add(&mut self, name: impl Into<String>, value: f64) {
        self.add_as(Combine::Median, name, value);
    }

    pub fn add_as(&mut self, combine: Combine, name: impl Into<String>, value: f64) {
        let name = name.into();
        match self.0.iter_mut().find(|figure| figure.name == name) {
            Some(figure) => figure.values.push(value),
            None => self.0.push(Figure {
                name,
                combine,
                values: vec![value],
            }),
        }
    }

    pub fn append(&mut self, other: Figures) {
        for figure in other.0 {
            for value in figure.values {
                self.add_as(figure.combine, &figure.name, value);
            }
        }
    }

    /// The combined value, or NaN if the figure was not measured.
    pub fn get(&self, name: &str) -> f64 {
        self.find(name).map_or(f64::NAN, Figure::combined)
    }

    /// The value of each round.
    pub fn values(&self, name: &str) -> &[f64] {
        self.find(name).map_or(&[], |figure| &figure.values)
    }

    fn find(&self, name: &str) -> Option<&Figure> {
        self.0.iter().find(|figure| figure.name == name)
    }

    /// Prints a table with one column.
    pub fn print(self, title: impl Into<String>) {
        let mut table = Table::new(title, Ratios::None);
        table.add("", self);
        table.print();
    }

    /// Prints the figures that end a run. Programs may read all four keys of a JSON line.
    pub fn print_summary(self, json: bool) {
        if json {
            for figure in &self.0 {
                let found = figure.combined();
                let line =
                    json!({ "mark": figure.name, "found": found, "bound": null, "reached": true });
                println!("{line}");
            }
        } else {
            self.print("Summary");
        }
    }
}

impl<const N: usize> From<[(&str, f64); N]> for Figures {
    fn from(named: [(&str, f64); N]) -> Figures {
        let mut figures = Figures::default();
        for (name, value) in named {
            figures.add(name, value);
        }
        figures
    }
}

/// All figures in one line.
impl Display for Figures {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let text = |figure: &Figure| format!("{}: {}", figure.name, cell(figure.combined()));
        let texts: Vec<String> = self.0.iter().map(text).collect();
        write!(out, "{}", texts.join("; "))
    }
}

/// Which columns a table divides by which.
#[derive(Clone, Copy, Debug)]
pub enum Ratios {
    None,
    FirstToOthers,
    OthersToFirst,
}

#[derive(Debug)]
pub struct Column {
    pub name: String,
    pub figures: Figures,
}

/// A row for each figure, a column for each contender, and then the ratios.
#[derive(Debug)]
pub struct Table {
    title: String,
    pub columns: Vec<Column>,
    pub ratios: Ratios,
    /// Whether a ratio is the median of the rounds' ratios, so that a drift of the machine cancels
    /// out. Otherwise it is the ratio of the medians.
    pub pairs_rounds: bool,
}

impl Table {
    pub fn new(title: impl Into<String>, ratios: Ratios) -> Table {
        Table {
            title: title.into(),
            columns: Vec::new(),
            ratios,
            pairs_rounds: true,
        }
    }

    pub fn add(&mut self, name: impl Into<String>, figures: Figures) {
        let name = name.into();
        self.columns.push(Column { name, figures });
    }

    pub fn figures(&self, column: usize) -> &Figures {
        &self.columns[column].figures
    }

    /// Divides a figure of one column by that of another. It is NaN if either lacks the figure.
    pub fn ratio(&self, name: &str, dividend: usize, divisor: usize) -> f64 {
        match self.ratios_of_rounds(name, dividend, divisor) {
            Some(ratios) => median(ratios),
            None => self.figures(dividend).get(name) / self.figures(divisor).get(name),
        }
    }

    /// Returns `None` unless the rounds of this figure are compared in pairs.
    fn ratios_of_rounds(&self, name: &str, dividend: usize, divisor: usize) -> Option<Vec<f64>> {
        let dividend = self.figures(dividend).find(name)?;
        let divisor = self.figures(divisor).find(name)?;
        let is_paired = self.pairs_rounds && dividend.combine == Combine::Median;
        is_paired.then(|| ratios(&dividend.values, &divisor.values))
    }

    /// Prints nothing if there are no figures.
    pub fn print(&self) {
        if !self.row_names().is_empty() {
            println!("\n{self}");
        }
    }

    /// The figures of all columns, in the order of their first appearance.
    fn row_names(&self) -> Vec<&str> {
        let mut names = Vec::new();
        for figure in self.columns.iter().flat_map(|column| &column.figures.0) {
            if !names.contains(&figure.name.as_str()) {
                names.push(figure.name.as_str());
            }
        }
        names
    }

    /// The dividend and the divisor of each ratio.
    fn compared_columns(&self) -> Vec<(usize, usize)> {
        let others = 1..self.columns.len();
        match self.ratios {
            Ratios::None => Vec::new(),
            Ratios::FirstToOthers => others.map(|other| (0, other)).collect(),
            Ratios::OthersToFirst => others.map(|other| (other, 0)).collect(),
        }
    }

    fn ratio_name(&self, dividend: usize, divisor: usize) -> String {
        let dividend = &self.columns[dividend].name;
        let divisor = &self.columns[divisor].name;
        format!("{dividend} / {divisor}")
    }

    fn grid(&self) -> comfy_table::Table {
        let mut header = vec![self.title.clone()];
        header.extend(self.columns.iter().map(|column| column.name.clone()));
        for (dividend, divisor) in self.compared_columns() {
            header.push(self.ratio_name(dividend, divisor));
        }
        let mut grid = comfy_table::Table::new();
        grid.load_style(presets::NOTHING);
        grid.set_header(header);
        for name in self.row_names() {
            let mut row = vec![format!("  {name}")];
            for column in &self.columns {
                row.push(cell(column.figures.get(name)));
            }
            for (dividend, divisor) in self.compared_columns() {
                row.push(cell(self.ratio(name, dividend, divisor)));
            }
            grid.add_row(row);
        }
        for column in grid.column_iter_mut().skip(1) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        grid
    }
}

/// The grid, and below it how much the rounds' ratios of the first figure differ.
impl Display for Table {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        write!(out, "{}", self.grid())?;
        let Some(&name) = self.row_names().first() else {
            return Ok(());
        };
        for (dividend, divisor) in self.compared_columns() {
            let ratios = self.ratios_of_rounds(name, dividend, divisor);
            if let Some(ratios) = ratios.filter(|ratios| ratios.len() > 1) {
                let columns = self.ratio_name(dividend, divisor);
                write!(out, "\n {name}, {columns}, {}", spread(ratios))?;
            }
        }
        Ok(())
    }
}

/// The ratios of a few rounds. For many, the range that holds their true median with a confidence
/// of 95 %.
fn spread(mut ratios: Vec<f64>) -> String {
    let count = ratios.len();
    if count <= MOST_LISTED_ROUNDS {
        return format!("by round: {ratios:.2?}");
    }
    ratios.sort_by(f64::total_cmp);
    let ranks = (count as f64).sqrt().ceil() as usize;
    let low = ratios[count / 2 - ranks];
    let high = ratios[count / 2 + ranks];
    format!("95 % confidence in {count} rounds: {low:.3} to {high:.3}")
}

fn cell(value: f64) -> String {
    if !value.is_finite() {
        return "-".to_owned();
    }
    let decimals = match value.abs() {
        _ if value.fract() == 0.0 => 0,
        ..10.0 => 3,
        ..100.0 => 2,
        ..1000.0 => 1,
        _ => 0,
    };
    format!("{value:.decimals$}")
}

/// Divides the values of rounds that ran next to each other.
pub fn ratios(dividends: &[f64], divisors: &[f64]) -> Vec<f64> {
    let pairs = dividends.iter().zip(divisors);
    pairs
        .map(|(dividend, divisor)| dividend / divisor)
        .collect()
}

/// The middle value, or the mean of the two in the middle. Panics if there are no values.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
}

pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_figure_combines_its_rounds_in_its_own_way() {
        for (combine, expected) in [
            (Combine::Median, 3.0),
            (Combine::Mean, 4.0),
            (Combine::Sum, 16.0),
            (Combine::Least, 1.0),
            (Combine::Most, 9.0),
        ] {
            let mut all = Figures::default();
            for value in [4.0, 9.0, 1.0, 2.0] {
                let mut round = Figures::default();
                round.add_as(combine, "figure", value);
                all.append(round);
            }
            assert_eq!(all.get("figure"), expected, "{combine:?}");
        }
    }

    #[test]
    fn a_table_has_ratios_only_for_figures_of_both_columns() {
        let words = |ratios| {
            let mut table = Table::new("puts", ratios);
            table.add("ours", [("rate", 300.0)].into());
            table.add("theirs", [("rate", 200.0), ("restart", 2.5)].into());
            let text = table.to_string();
            text.split_whitespace().collect::<Vec<_>>().join(" ")
        };
        assert_eq!(
            words(Ratios::FirstToOthers),
            "puts ours theirs ours / theirs rate 300 200 1.500 restart - 2.500 -"
        );
        assert_eq!(
            words(Ratios::OthersToFirst),
            "puts ours theirs theirs / ours rate 300 200 0.667 restart - 2.500 -"
        );
        assert_eq!(
            words(Ratios::None),
            "puts ours theirs rate 300 200 restart - 2.500"
        );
    }

    #[test]
    fn many_rounds_show_a_confidence_interval() {
        let ratios = (0..100).rev().map(f64::from).collect();
        assert_eq!(
            spread(ratios),
            "95 % confidence in 100 rounds: 40.000 to 60.000"
        );
    }
}
