//! Draws the ratios of Calamus to etcd as bars, in an SVG image.

use std::fmt::{self, Write};

/// A bar has its name on the left, and then one panel for each ratio. All lengths are pixels.
const WIDTH: usize = 780;
const NAMES_END: f64 = 215.0;
const HEADING: usize = 44;
const LINE: usize = 19;
/// Where a ratio of 1 lies in each panel.
const RATE_AXIS: f64 = 345.0;
const P99_AXIS: f64 = 650.0;
/// The scale is logarithmic, so that half and double have bars of the same length.
const DOUBLING: f64 = 45.0;
const LONGEST_BAR: f64 = 100.0;

const BETTER: &str = "#0072b2";
const WORSE: &str = "#d55e00";

/// The figures of Calamus under one load, divided by etcd's. They are NaN if a call has failed.
pub struct Comparison {
    pub load: String,
    pub rate: f64,
    pub p99: f64,
}

/// Returns an image with one line for each comparison.
pub fn draw(comparisons: &[Comparison]) -> Result<String, fmt::Error> {
    let height = HEADING + LINE * comparisons.len();
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {WIDTH} {height}' \
         font-family='sans-serif' font-size='13'>\n\
         <rect width='{WIDTH}' height='{height}' fill='white'/>\n"
    );
    let panels = [
        (RATE_AXIS, "rate / etcd's: higher is better"),
        (P99_AXIS, "p99 / etcd's: lower is better"),
    ];
    for (axis, title) in panels {
        writeln!(
            svg,
            "<text x='{axis}' y='18' text-anchor='middle' font-weight='bold'>{title}</text>\n\
             <path d='M{axis} 26V{height}' stroke='#555'/>"
        )?;
    }
    for (number, Comparison { load, rate, p99 }) in comparisons.iter().enumerate() {
        let y = HEADING + LINE * number;
        writeln!(
            svg,
            "<text x='{NAMES_END}' y='{y}' text-anchor='end'>{load}</text>"
        )?;
        draw_bar(&mut svg, RATE_AXIS, y, *rate, *rate >= 1.0)?;
        draw_bar(&mut svg, P99_AXIS, y, *p99, *p99 <= 1.0)?;
    }
    Ok(svg + "</svg>\n")
}

/// Draws a bar from the axis, and its value on the other side of the axis.
fn draw_bar(svg: &mut String, axis: f64, y: usize, ratio: f64, is_better: bool) -> fmt::Result {
    if ratio.is_nan() {
        return writeln!(svg, "<text x='{axis}' dx='5' y='{y}'>failed</text>");
    }
    let length = (DOUBLING * ratio.log2()).clamp(-LONGEST_BAR, LONGEST_BAR);
    let middle = y - 4;
    let colour = if is_better { BETTER } else { WORSE };
    let (gap, anchor) = if length < 0.0 {
        (5, "start")
    } else {
        (-5, "end")
    };
    writeln!(
        svg,
        "<path d='M{axis} {middle}h{length:.0}' stroke='{colour}' stroke-width='13'/>\n\
         <text x='{axis}' dx='{gap}' y='{y}' text-anchor='{anchor}'>{ratio:.2}</text>"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(rate: f64, p99: f64) -> String {
        let load = "put".to_owned();
        draw(&[Comparison { load, rate, p99 }]).unwrap()
    }

    #[test]
    fn a_higher_rate_is_better_and_a_higher_p99_is_worse() {
        let doubled = image(2.0, 2.0);
        assert!(doubled.contains(&format!("M345 40h45' stroke='{BETTER}'")));
        assert!(doubled.contains(&format!("M650 40h45' stroke='{WORSE}'")));

        let halved = image(0.5, 0.5);
        assert!(halved.contains(&format!("M345 40h-45' stroke='{WORSE}'")));
        assert!(halved.contains(&format!("M650 40h-45' stroke='{BETTER}'")));
    }

    #[test]
    fn a_long_bar_is_cut_and_keeps_its_value() {
        let image = image(40.0, 1.0);
        assert!(image.contains("M345 40h100'"), "{image}");
        assert!(image.contains(">40.00<"), "{image}");
    }

    #[test]
    fn a_load_with_errors_gets_no_bar() {
        let image = image(f64::NAN, f64::NAN);
        assert_eq!(image.matches(">failed<").count(), 2, "{image}");
        assert!(!image.contains("stroke-width"), "{image}");
    }
}
