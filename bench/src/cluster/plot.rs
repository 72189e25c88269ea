//! Draws latency against load as an SVG image.

use std::fmt::Write;

use super::line::Line;

/// The edges of the area within the axes, in pixels.
const LEFT: f64 = 60.0;
const RIGHT: f64 = 620.0;
const TOP: f64 = 50.0;
const BOTTOM: f64 = 340.0;
/// The logarithmic axis of latency, in milliseconds.
const LATENCIES: [f64; 5] = [0.1, 1.0, 10.0, 100.0, 1000.0];
const RATE_STEPS: u32 = 5;
const COLOURS: [&str; 5] = ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#555"];

/// Two curves for each system, with a point for each of its lines. Other lines are left out.
pub fn draw(systems: &[&str], lines: &[Line]) -> Result<String, std::fmt::Error> {
    let rate = |line: &Line| line.measured.operations_a_second();
    let drawn = lines.iter().filter(|line| systems.contains(&line.system));
    let fastest = drawn.map(rate).fold(1.0, f64::max);
    let step = (fastest / f64::from(RATE_STEPS) / 1000.0).ceil() * 1000.0;
    let x_of = |rate: f64| LEFT + (RIGHT - LEFT) * rate / (step * f64::from(RATE_STEPS));

    let mut svg = String::from(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 660 390' font-family='sans-serif' \
         font-size='13'>\n<rect width='660' height='390' fill='white'/>\n\
         <text x='10' y='20'>Latency of a put in ms: median (solid) and p99 (dashed)</text>\n\
         <text x='340' y='382' text-anchor='middle'>puts a second</text>\n",
    );
    for millis in LATENCIES {
        let y = y_of(millis);
        writeln!(svg, "<path d='M{LEFT} {y}H{RIGHT}' stroke='#ddd'/>")?;
        writeln!(
            svg,
            "<text x='52' y='{y}' dy='4' text-anchor='end'>{millis}</text>"
        )?;
    }
    for rate in (0..=RATE_STEPS).map(|nth| f64::from(nth) * step) {
        let x = x_of(rate);
        writeln!(
            svg,
            "<text x='{x:.0}' y='360' text-anchor='middle'>{rate}</text>"
        )?;
    }
    for (nth, (system, colour)) in systems.iter().zip(COLOURS).enumerate() {
        let x = 60 + 90 * nth;
        writeln!(
            svg,
            "<text x='{x}' y='40' fill='{colour}' font-weight='bold'>{system}</text>"
        )?;
        for (share, dashes) in [(0.5, "none"), (0.99, "5 4")] {
            let mut points = String::new();
            for line in lines.iter().filter(|line| line.system == *system) {
                let x = x_of(rate(line));
                let y = y_of(line.measured.quantile(share));
                write!(points, "{x:.0},{y} ")?;
                writeln!(svg, "<circle cx='{x:.0}' cy='{y}' r='3' fill='{colour}'/>")?;
            }
            writeln!(
                svg,
                "<polyline points='{points}' fill='none' stroke='{colour}' stroke-width='2' \
                 stroke-dasharray='{dashes}'/>"
            )?;
        }
    }
    Ok(svg + "</svg>\n")
}

fn y_of(millis: f64) -> f64 {
    let [lowest, .., highest] = LATENCIES;
    let height = (millis.clamp(lowest, highest) / lowest).log(highest / lowest);
    (BOTTOM - (BOTTOM - TOP) * height).round()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::cluster::rows::LONE;

    /// One second with this many puts, of 10 ms each.
    fn line(system: &'static str, puts: u32) -> Line {
        let mut line = Line::new(system, LONE);
        line.measured.seconds = 1.0;
        for _ in 0..puts {
            line.measured.record(Duration::from_millis(10));
        }
        line
    }

    #[test]
    fn the_fastest_system_that_is_drawn_sets_the_scale() {
        let lines = [
            line("fast", 10_000),
            line("slow", 5_000),
            line("left out", 50_000),
        ];
        let svg = draw(&["fast", "slow"], &lines).unwrap();

        // 10 ms is halfway up the axis.
        let at_the_right_edge = "<circle cx='620' cy='195'";
        let in_the_middle = "<circle cx='340' cy='195'";
        assert!(svg.contains(at_the_right_edge), "{svg}");
        assert!(svg.contains(in_the_middle), "{svg}");
        // Each of the two systems has a median and a p99.
        assert_eq!(svg.matches("<circle").count(), 4, "{svg}");
    }
}
