//! Converts a cell to a JSON number. It keeps the digits, so nothing is rounded.

/// What may stand between groups of three digits, besides the point or the comma.
const GROUP_SIGNS: [char; 5] = [' ', '\u{a0}', '\u{202f}', '\'', '\u{2019}'];
/// No longer text counts as a number.
const MAX_BYTES: usize = 400;

/// What is known about the decimal sign of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::commands::load) enum Decimal {
    /// The user has named it. The other sign may then group thousands.
    Point,
    Comma,
    /// Nothing: a point is decimal, and a comma is refused.
    Unstated,
    /// The table has semicolons, as tables with decimal commas do. So `1.234` is refused too.
    Doubtful,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    NoNumber,
    /// It is a number, once the user names the decimal sign.
    NeedsDecimalSign,
}

/// The JSON of a trimmed cell.
pub(super) fn to_json(cell: &str, decimal: Decimal) -> Result<String, Refusal> {
    let with_point = || read(cell, '.', ',');
    let with_comma = || read(cell, ',', '.');
    let number = match decimal {
        Decimal::Point => with_point(),
        Decimal::Comma => with_comma(),
        _ if cell.contains(',') && with_point().or_else(with_comma).is_some() => {
            return Err(Refusal::NeedsDecimalSign);
        }
        Decimal::Doubtful if cell.contains('.') && with_comma().is_some() => {
            return Err(Refusal::NeedsDecimalSign);
        }
        Decimal::Unstated | Decimal::Doubtful => with_point(),
    };
    number.ok_or(Refusal::NoNumber)
}

fn read(cell: &str, decimal_sign: char, group_sign: char) -> Option<String> {
    if cell.len() > MAX_BYTES {
        return None;
    }
    let (sign, unsigned) = match cell.strip_prefix(['-', '\u{2212}']) {
        Some(unsigned) => ("-", unsigned),
        None => ("", cell.strip_prefix('+').unwrap_or(cell)),
    };
    let exponent_at = unsigned.find(['e', 'E']).unwrap_or(unsigned.len());
    let (mantissa, exponent) = unsigned.split_at(exponent_at);
    let (whole, fraction) = mantissa.split_once(decimal_sign).unwrap_or((mantissa, ""));
    let whole = ungrouped(whole, group_sign)?;
    if !is_digits(fraction) || (whole.is_empty() && fraction.is_empty()) {
        return None;
    }

    let whole = whole.trim_start_matches('0');
    let whole = if whole.is_empty() { "0" } else { whole };
    let point = if fraction.is_empty() { "" } else { "." };
    let json = [sign, whole, point, fraction, exponent].concat();
    // This also checks the exponent.
    json.parse().is_ok_and(f64::is_finite).then_some(json)
}

/// The digits of `1,234,567` or `1234567`.
fn ungrouped(whole: &str, group_sign: char) -> Option<String> {
    if is_digits(whole) {
        return Some(whole.to_owned());
    }
    let is_sign = |c: char| c == group_sign || GROUP_SIGNS.contains(&c);
    let sign = whole.chars().find(|c| is_sign(*c))?;
    let groups: Vec<&str> = whole.split(sign).collect();
    let begins_well = (1..=3).contains(&groups[0].len()) && !whole.starts_with('0');
    let continues_well = groups[1..].iter().all(|group| group.len() == 3);
    let digits = groups.concat();
    (begins_well && continues_well && is_digits(&digits)).then_some(digits)
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::Decimal::{Comma, Doubtful, Point, Unstated};
    use super::Refusal::{NeedsDecimalSign, NoNumber};
    use super::*;

    #[test]
    fn a_number_keeps_its_digits_and_is_never_guessed() {
        for (cell, decimal, expected) in [
            ("1.50", Unstated, Ok("1.50")),
            ("+007", Unstated, Ok("7")),
            ("\u{2212}.5", Unstated, Ok("-0.5")),
            ("5.E+03", Unstated, Ok("5E+03")),
            ("18446744073709551617", Unstated, Ok("18446744073709551617")),
            ("1'234.5", Unstated, Ok("1234.5")),
            ("1.234", Unstated, Ok("1.234")),
            ("1.234", Doubtful, Err(NeedsDecimalSign)),
            ("0.234", Doubtful, Ok("0.234")),
            ("1,234", Unstated, Err(NeedsDecimalSign)),
            ("51,6", Doubtful, Err(NeedsDecimalSign)),
            ("1,234.5", Point, Ok("1234.5")),
            ("1.234,5", Comma, Ok("1234.5")),
            ("1 234.567", Comma, Err(NoNumber)),
            ("51,6", Point, Err(NoNumber)),
            ("51.6", Comma, Err(NoNumber)),
        ] {
            assert_eq!(
                to_json(cell, decimal),
                expected.map(str::to_owned),
                "{cell}"
            );
        }
        for cell in [
            "-", ".", "e5", "1e", "1e999", "NaN", "inf", "0x1f", "5%", "--1", "1.2.3", "٣",
        ] {
            assert_eq!(to_json(cell, Unstated), Err(NoNumber), "{cell}");
        }
    }
}
