//! Plots a timeline as SVG: throughput, latency on a logarithmic scale, and roles. Marks are
//! vertical lines.

use std::fmt::Write;

use super::html::{escape, time};
use super::series::{Series, Slice};
use crate::timeline::{MarkKind, Recorded, ReportedRole};

const WIDTH: f64 = 1160.0;
const LEFT: f64 = 64.0;
const RIGHT: f64 = 12.0;
/// The margin for the marks' numbers.
const TOP: f64 = 22.0;
const RATES: f64 = 120.0;
const LATENCIES: f64 = 110.0;
const BETWEEN: f64 = 22.0;
const ROLE: f64 = 16.0;
const ROLE_STEP: f64 = 22.0;
/// The margin for the labels of the time axis.
const BOTTOM: f64 = 26.0;
/// The bottom of the latency scale, in microseconds.
const LEAST_US: f64 = 100.0;
/// With more marks than this, their numbers would overlap and are omitted.
const NUMBERED: usize = 60;

struct Plot<'r> {
    recorded: &'r Recorded,
    series: Series,
    nodes: Vec<&'r str>,
    out: String,
}

/// The SVG of a timeline.
pub(super) fn svg(recorded: &Recorded, title: &str) -> String {
    let mut nodes: Vec<&str> = recorded
        .roles
        .iter()
        .map(|change| change.node.as_str())
        .collect();
    nodes.sort_unstable();
    nodes.dedup();
    let mut plot = Plot {
        recorded,
        series: Series::of(recorded),
        nodes,
        out: String::new(),
    };
    let height = plot.bottom() + BOTTOM;
    let title = escape(title);
    plot.out = format!(
        "<svg viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" aria-label=\"{title}\">\
         <title>{title}</title>"
    );
    plot.rates();
    plot.latencies();
    plot.roles();
    plot.marks();
    plot.time_axis();
    plot.out.push_str("</svg>");
    plot.out
}

impl Plot<'_> {
    fn x(&self, us: u64) -> f64 {
        let share = us as f64 / self.recorded.length_us.max(1) as f64;
        LEFT + share.min(1.0) * (WIDTH - LEFT - RIGHT)
    }

    fn bottom(&self) -> f64 {
        TOP + RATES + BETWEEN + LATENCIES + BETWEEN + self.nodes.len() as f64 * ROLE_STEP
    }

    fn text(&mut self, x: f64, y: f64, anchor: &str, class: &str, text: &str) {
        let text = escape(text);
        let _ = write!(
            self.out,
            r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}" class="{class}">{text}</text>"#
        );
    }

    fn line(&mut self, from: (f64, f64), to: (f64, f64), class: &str) {
        let (x1, y1) = from;
        let (x2, y2) = to;
        let _ = write!(
            self.out,
            r#"<line x1="{x1:.1}" y1="{y1:.1}" x2="{x2:.1}" y2="{y2:.1}" class="{class}"/>"#
        );
    }

    /// Draws a curve, with a gap wherever `y` returns `None`.
    fn curve(&mut self, class: &str, y: impl Fn(&Slice) -> Option<f64>) {
        let mut path = String::new();
        let mut pen_down = false;
        for (place, slice) in self.series.slices.iter().enumerate() {
            let Some(y) = y(slice) else {
                pen_down = false;
                continue;
            };
            let command = if pen_down { 'L' } else { 'M' };
            let _ = write!(
                path,
                "{command}{:.1} {y:.1}",
                self.x(self.series.middle(place))
            );
            pen_down = true;
        }
        let _ = write!(self.out, r#"<path class="curve {class}" d="{path}"/>"#);
    }

    fn rates(&mut self) {
        let slices = self.series.slices.iter();
        let counts = slices.map(|slice| slice.writes.max(slice.reads));
        let most = counts.max().unwrap_or(0).max(1);
        let bottom = TOP + RATES;
        let scale = RATES / f64::from(most);
        self.line((LEFT, bottom), (WIDTH - RIGHT, bottom), "axis");
        self.line((LEFT, TOP), (WIDTH - RIGHT, TOP), "axis");
        let top = format!("{:.0}/s", self.series.rate(most));
        self.text(LEFT - 6.0, TOP + 10.0, "end", "", &top);
        self.text(LEFT - 6.0, bottom, "end", "", "0");
        self.text(4.0, TOP + RATES / 2.0, "start", "name", "answers");
        self.curve("read", |slice| {
            Some(bottom - f64::from(slice.reads) * scale)
        });
        self.curve("write", |slice| {
            Some(bottom - f64::from(slice.writes) * scale)
        });
        for place in 0..self.series.slices.len() {
            let failed = self.series.slices[place].failed;
            if failed > 0 {
                let x = self.x(self.series.middle(place));
                let height = (f64::from(failed) * scale).clamp(2.0, RATES);
                let y = bottom - height;
                let _ = write!(
                    self.out,
                    "<rect class=\"failed\" x=\"{:.1}\" y=\"{y:.1}\" width=\"2\" \
                     height=\"{height:.1}\"><title>{failed} refused or unknown</title></rect>",
                    x - 1.0
                );
            }
        }
    }

    fn latencies(&mut self) {
        let top = TOP + RATES + BETWEEN;
        let bottom = top + LATENCIES;
        let slowest_us = self.series.slices.iter().map(|slice| slice.max_us).max();
        let most = slowest_us.unwrap_or(0).max(10_000) as f64;
        let decades = (most / LEAST_US).log10().ceil();
        let y = move |us: u64| {
            bottom - ((us as f64).max(LEAST_US) / LEAST_US).log10() / decades * LATENCIES
        };
        // Put the title above the axis, because a label can appear at any height on it.
        self.text(4.0, top - 9.0, "start", "name", "latency");
        for decade in 0..=decades as u32 {
            let us = 100 * 10_u64.pow(decade);
            self.line((LEFT, y(us)), (WIDTH - RIGHT, y(us)), "axis");
            self.text(LEFT - 6.0, y(us) + 4.0, "end", "", &time(us));
        }
        self.curve("slow", |slice| (slice.max_us > 0).then(|| y(slice.max_us)));
        self.curve("half", |slice| (slice.max_us > 0).then(|| y(slice.p50_us)));
    }

    fn roles(&mut self) {
        let first = TOP + RATES + BETWEEN + LATENCIES + BETWEEN;
        for (row, node) in self.nodes.clone().into_iter().enumerate() {
            let y = first + row as f64 * ROLE_STEP;
            self.text(LEFT - 6.0, y + 12.0, "end", "name", node);
            let changes: Vec<_> = self
                .recorded
                .roles
                .iter()
                .filter(|change| change.node == node)
                .collect();
            for (place, change) in changes.iter().enumerate() {
                let until = changes
                    .get(place + 1)
                    .map_or(self.recorded.length_us, |next| next.at_us);
                let from = self.x(change.at_us);
                let to = self.x(until);
                let class = if change.seen == ReportedRole::Silent {
                    "silent"
                } else {
                    change.seen.word()
                };
                let _ = write!(
                    self.out,
                    "<rect class=\"{class}\" x=\"{from:.1}\" y=\"{y:.1}\" width=\"{:.1}\" \
                     height=\"{ROLE}\"><title>{}: {} from {} to {}</title></rect>",
                    (to - from).max(0.5),
                    escape(node),
                    change.seen.word(),
                    time(change.at_us),
                    time(until)
                );
            }
        }
    }

    fn marks(&mut self) {
        let bottom = self.bottom();
        let numbered = self.recorded.marks.len() <= NUMBERED;
        for (number, mark) in self.recorded.marks.iter().enumerate() {
            let x = self.x(mark.at_us);
            let class = kind(mark.kind);
            let _ = write!(
                self.out,
                "<g><title>{}: {}</title><line class=\"mark {class}\" x1=\"{x:.1}\" y1=\"{TOP}\" \
                 x2=\"{x:.1}\" y2=\"{bottom:.1}\"/></g>",
                time(mark.at_us),
                escape(&mark.what)
            );
            if numbered {
                // Alternate between two rows, so that adjacent numbers do not overlap.
                let y = if number % 2 == 0 { 9.0 } else { 19.0 };
                let label = (number + 1).to_string();
                self.text(x, y, "middle", &format!("tag {class}"), &label);
            }
        }
    }

    fn time_axis(&mut self) {
        let y = self.bottom();
        self.line((LEFT, y), (WIDTH - RIGHT, y), "axis");
        let seconds = self.recorded.length_us / 1_000_000;
        let step = [1, 2, 5, 10, 20, 30, 60, 120, 300, 600]
            .into_iter()
            .find(|step| seconds / step <= 12)
            .unwrap_or(1200);
        for second in (0..=seconds).step_by(usize::try_from(step).unwrap_or(1)) {
            let x = self.x(second * 1_000_000);
            self.text(x, y + 16.0, "middle", "", &format!("{second} s"));
        }
    }
}

/// The CSS class of a mark.
pub(super) fn kind(kind: MarkKind) -> &'static str {
    match kind {
        MarkKind::Fault => "fault",
        MarkKind::Repair => "repair",
        MarkKind::Whole => "whole",
        MarkKind::Note => "note",
    }
}
