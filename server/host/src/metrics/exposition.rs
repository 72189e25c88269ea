//! Writes metrics as text: the Prometheus format 0.0.4, or OpenMetrics 1.0.
//!
//! The two differ in little. OpenMetrics names a counter's family without `_total`, states units,
//! and ends with `# EOF`.
//!
//! The crate `prometheus-client` cannot write this page. In the Prometheus format it spells the
//! label `le` as Go does (`128`, `6.4e-05`), and offers no way to choose. The released series have
//! `128.0` and `0.000064` in both formats.

use std::fmt::Write;
use std::ops::RangeInclusive;
use std::time::Duration;

use calamus_disk::histogram::Distribution;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Prometheus,
    OpenMetrics,
}

impl Format {
    /// The format for a request with this `Accept` header: the one with the higher weight, or else
    /// Prometheus's.
    pub fn accepted_by(accept: &str) -> Format {
        let prefers_open =
            weight_of(accept, "application/openmetrics-text") > weight_of(accept, "text/plain");
        if prefers_open {
            Format::OpenMetrics
        } else {
            Format::Prometheus
        }
    }

    pub fn content_type(self) -> &'static str {
        match self {
            Format::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
            Format::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// The highest weight that an `Accept` header gives to a media type; 0 if it does not list it.
fn weight_of(accept: &str, media_type: &str) -> f64 {
    let mut highest = 0.0;
    for range in accept.split(',') {
        let mut parts = range.split(';').map(str::trim);
        let listed = parts.next().unwrap_or_default();
        if listed.eq_ignore_ascii_case(media_type) {
            let weight: Option<f64> = parts.find_map(|part| part.strip_prefix("q=")?.parse().ok());
            highest = f64::max(highest, weight.unwrap_or(1.0));
        }
    }
    highest
}

/// The buckets of a histogram that are written, and the recorded values that make one unit.
pub struct Scale(RangeInclusive<usize>, f64);

/// From 64 microseconds to 17 seconds.
pub const SECONDS: Scale = Scale(6..=24, 1e6);
pub const BYTES: Scale = Scale(7..=24, 1.0);
pub const COUNTS: Scale = Scale(0..=12, 1.0);

/// The value of a sample.
pub trait Number {
    fn value(self) -> f64;
}

macro_rules! numbers {
    ($($type:ty: $convert:expr;)*) => {$(
        impl Number for $type {
            fn value(self) -> f64 {
                $convert(self)
            }
        }
    )*};
}

numbers! {
    f64: std::convert::identity;
    u64: |count| count as f64;
    usize: |count| count as f64;
    bool: f64::from;
    Duration: |time: Duration| time.as_secs_f64();
}

/// Formats the labels of a series.
pub fn labels(pairs: &[(&str, &str)]) -> String {
    let escape = |value: &str| {
        value
            .replace('\\', r"\\")
            .replace('"', "\\\"")
            .replace('\n', r"\n")
    };
    pairs
        .iter()
        .map(|(name, value)| format!("{name}=\"{}\"", escape(value)))
        .collect::<Vec<_>>()
        .join(",")
}

/// The answer to one scrape. A metric whose name ends with `_total` is a counter; any other number
/// is a gauge.
pub struct Page {
    format: Format,
    text: String,
}

impl Page {
    pub fn new(format: Format) -> Page {
        Page {
            format,
            text: String::with_capacity(128 << 10),
        }
    }

    /// Adds a metric without labels.
    pub fn one(&mut self, name: &str, help: &str, value: impl Number) {
        self.each(name, help, [("", value)]);
    }

    /// Adds a gauge without labels, even if its name ends with `_total`, as some of etcd's do.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Number) {
        self.describe(name, "gauge", help);
        self.sample([name, ""], "", value.value());
    }

    /// Adds a metric with a series for each set of [`labels`].
    pub fn each(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (impl AsRef<str>, impl Number)>,
    ) {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        self.describe(name, kind, help);
        for (labels, value) in series {
            self.sample([name, ""], labels.as_ref(), value.value());
        }
    }

    pub fn histogram(&mut self, name: &str, help: &str, scale: Scale, counts: Distribution) {
        self.histograms(name, help, scale, [("", counts)]);
    }

    pub fn histograms(
        &mut self,
        name: &str,
        help: &str,
        Scale(buckets, unit): Scale,
        series: impl IntoIterator<Item = (impl AsRef<str>, Distribution)>,
    ) {
        self.describe(name, "histogram", help);
        let bounds: Vec<_> = buckets
            .map(|bucket| (bucket, decimal((1u64 << bucket) as f64 / unit)))
            .collect();
        for (labels, counts) in series {
            let labels = labels.as_ref();
            let comma = if labels.is_empty() { "" } else { "," };
            for (bucket, bound) in &bounds {
                let up_to: u64 = counts.buckets[..=*bucket].iter().sum();
                let _ = writeln!(
                    self.text,
                    "{name}_bucket{{{labels}{comma}le=\"{bound}\"}} {up_to}"
                );
            }
            let _ = writeln!(
                self.text,
                "{name}_bucket{{{labels}{comma}le=\"+Inf\"}} {}",
                counts.count()
            );
            self.sample([name, "_sum"], labels, counts.sum as f64 / unit);
            self.sample([name, "_count"], labels, counts.count() as f64);
        }
    }

    pub fn finish(mut self) -> String {
        if self.format == Format::OpenMetrics {
            self.text.push_str("# EOF\n");
        }
        self.text
    }

    fn describe(&mut self, name: &str, kind: &str, help: &str) {
        let is_open = self.format == Format::OpenMetrics;
        let family = if is_open && kind == "counter" {
            name.trim_end_matches("_total")
        } else {
            name
        };
        let _ = writeln!(self.text, "# HELP {family} {help}\n# TYPE {family} {kind}");
        if is_open && let Some((_, unit @ ("seconds" | "bytes"))) = family.rsplit_once('_') {
            let _ = writeln!(self.text, "# UNIT {family} {unit}");
        }
    }

    fn sample(&mut self, [name, suffix]: [&str; 2], labels: &str, value: f64) {
        let (open, close) = if labels.is_empty() {
            ("", "")
        } else {
            ("{", "}")
        };
        let _ = writeln!(self.text, "{name}{suffix}{open}{labels}{close} {value}");
    }
}

/// A bound is a label, so both formats must spell it alike: always with a decimal point.
fn decimal(bound: f64) -> String {
    if bound.fract() == 0.0 {
        format!("{bound}.0")
    } else {
        bound.to_string()
    }
}

/// Converts microseconds since 1970 to seconds.
pub fn unix(micros: u64) -> f64 {
    micros as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use calamus_disk::histogram::Histogram;

    use super::*;

    fn page(format: Format) -> String {
        let mut page = Page::new(format);
        let histogram = Histogram::default();
        [1, 4, 5]
            .into_iter()
            .for_each(|value| histogram.record(value));
        page.each(
            "sent_bytes_total",
            "Sent.",
            [(labels(&[("to", "a\"\\\nb")]), 7u64)],
        );
        page.histogram("size", "Sizes.", Scale(1..=2, 1.0), histogram.read());
        page.finish()
    }

    #[test]
    fn both_formats_are_written_exactly() {
        let samples = r#"sent_bytes_total{to="a\"\\\nb"} 7
# HELP size Sizes.
# TYPE size histogram
size_bucket{le="2.0"} 1
size_bucket{le="4.0"} 2
size_bucket{le="+Inf"} 3
size_sum 10
size_count 3
"#;
        let classic = "# HELP sent_bytes_total Sent.\n# TYPE sent_bytes_total counter\n";
        let open = "# HELP sent_bytes Sent.\n# TYPE sent_bytes counter\n# UNIT sent_bytes bytes\n";
        assert_eq!(page(Format::Prometheus), format!("{classic}{samples}"));
        assert_eq!(page(Format::OpenMetrics), format!("{open}{samples}# EOF\n"));
    }

    #[test]
    fn the_weights_of_the_accept_header_decide() {
        let open = "application/openmetrics-text;version=1.0.0";
        for accept in [
            open.to_owned(),
            format!("{open};q=0.5,text/plain;version=0.0.4;q=0.3,*/*;q=0.2"),
        ] {
            assert_eq!(
                Format::accepted_by(&accept),
                Format::OpenMetrics,
                "{accept}"
            );
        }
        for accept in [
            String::new(),
            "*/*".to_owned(),
            format!("{open}; q=0.2, text/plain"),
            format!("{open};q=0"),
        ] {
            assert_eq!(Format::accepted_by(&accept), Format::Prometheus, "{accept}");
        }
    }
}
