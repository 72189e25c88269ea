//! The values of samples as text.

use serde_json::Value;

/// The NaN with which Prometheus marks the end of a series.
const STALE_BITS: u64 = 0x7ff0_0000_0000_0002;
const STALE: &str = "stale";
/// What programs and people write where nothing was measured.
const MISSING: [&str; 8] = ["", "NA", "N/A", "#N/A", "null", "None", "\\N", "-"];

pub fn is_missing(text: &str) -> bool {
    MISSING.iter().any(|mark| mark.eq_ignore_ascii_case(text))
}

/// Parses a number with a decimal point, `NaN`, `Inf` or `stale`.
pub fn parse(text: &str) -> Result<f64, &'static str> {
    if text == STALE {
        return Ok(f64::from_bits(STALE_BITS));
    }
    let parsed = match text.strip_prefix('\u{2212}') {
        Some(after_minus_sign) => format!("-{after_minus_sign}").parse::<f64>(),
        None => text.parse(),
    };
    let value = parsed.map_err(|_| "not a number")?;
    if value.is_infinite() && text.contains(|c: char| c.is_ascii_digit()) {
        return Err("too large for a float of 64 bits");
    }
    Ok(value)
}

/// The shortest text from which [`parse`] gets the same value.
pub fn format(value: f64) -> String {
    if value.to_bits() == STALE_BITS {
        return STALE.to_owned();
    }
    // Unlike `Display`, `Debug` gives very large and very small numbers an exponent.
    format!("{value:?}")
        .trim_end_matches(".0")
        .replace("inf", "Inf")
}

/// A number, or a string for a value that JSON does not have.
pub fn to_json(value: f64) -> Value {
    if value.is_finite() {
        value.into()
    } else {
        format(value).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_comes_back_from_its_text() {
        let stale = f64::from_bits(STALE_BITS);
        for value in [
            -0.0,
            100.0,
            0.1 + 0.2,
            5e-324,
            f64::MAX,
            f64::NEG_INFINITY,
            f64::NAN,
            stale,
        ] {
            assert_eq!(parse(&format(value)).unwrap().to_bits(), value.to_bits());
        }
        for text in ["1e999", "1,5", "5%", ""] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
