//! Times as people and programs write them. A time is a number of milliseconds since 1970.

use std::time::SystemTime;

use chrono::format::{ParseResult, Parsed, StrftimeItems};
use chrono::{DateTime, Datelike, FixedOffset, NaiveTime, SecondsFormat, Utc, Weekday};

/// Only with the year first is the order of day and month certain.
const DATES: [&str; 3] = ["%Y-%m-%d", "%Y/%m/%d", "%Y.%m.%d"];
/// Months, quarters and ISO weeks. A space may be missing. 2024.1 and 202401 could be numbers.
const PERIODS: [&str; 15] = [
    "%Y-%m", "%Y/%m", "%Y M%m", "%Y-M%m", "%Y %B", "%Y-%B", "%B %Y", "%B-%Y", "%m/%Y", "%Y Q%q",
    "%Y-Q%q", "Q%q %Y", "Q%q-%Y", "%G W%V", "%G-W%V",
];
const CLOCKS: [&str; 7] = [" %T%.f", "T%T%.f", " %R", "T%R", "", " %r", " %I:%M %p"];
const ZONES: [&str; 2] = ["", " %#z"];
/// Precedes a number of milliseconds of any size.
const RAW_PREFIX: &str = "ms:";

/// How a file writes its times.
#[derive(Clone, Debug)]
pub enum TimeFormat {
    /// Any form that has only one meaning.
    Usual,
    /// The same, or a bare year.
    UsualOrYear,
    /// A number since 1970, in units of so many nanoseconds.
    Number(i128),
    /// As for `strptime`.
    Pattern(String),
}

impl TimeFormat {
    /// The format without `--time-format`. Only its column's name tells that 2024 is a year.
    pub fn of_column(name: &str) -> TimeFormat {
        if name.eq_ignore_ascii_case("year") {
            TimeFormat::UsualOrYear
        } else {
            TimeFormat::Usual
        }
    }

    /// Parses `--time-format`.
    pub fn named(text: &str) -> Result<TimeFormat, &'static str> {
        let is_pattern = text.contains('%') && StrftimeItems::new(text).parse().is_ok();
        match text {
            "s" => Ok(TimeFormat::Number(1_000_000_000)),
            "ms" => Ok(TimeFormat::Number(1_000_000)),
            "us" => Ok(TimeFormat::Number(1_000)),
            "ns" => Ok(TimeFormat::Number(1)),
            _ if text.contains("%Z") => {
                Err("the name of a zone is ambiguous; use %z or --utc-offset")
            }
            _ if is_pattern => Ok(TimeFormat::Pattern(text.to_owned())),
            _ => Err("expected s, ms, us, ns, or a pattern such as '%d.%m.%Y %H:%M'"),
        }
    }

    /// `zone` is for a time that names none. The default is UTC.
    pub fn parse(&self, text: &str, zone: Option<FixedOffset>) -> Option<i64> {
        match self {
            TimeFormat::Usual => usual(text, zone),
            TimeFormat::UsualOrYear => {
                usual(text, zone).or_else(|| by_pattern(text, &["%Y"], zone))
            }
            TimeFormat::Number(unit_ns) => number(text, *unit_ns),
            TimeFormat::Pattern(pattern) => by_pattern(text, &[pattern], zone),
        }
    }
}

fn usual(text: &str, zone: Option<FixedOffset>) -> Option<i64> {
    if let Ok(time) = DateTime::parse_from_rfc3339(text) {
        return Some(time.timestamp_millis());
    }
    if let Some(digits) = text.strip_prefix(RAW_PREFIX) {
        return digits.parse().ok();
    }
    match text.bytes().take_while(u8::is_ascii_digit).count() {
        0..=2 => period(text, zone),
        4 => year_first(text, zone).or_else(|| period(text, zone)),
        10 if !may_be_date_and_hour(text) => number(text, 1_000_000_000),
        13 => number(text, 1_000_000),
        _ => None,
    }
}

fn period(text: &str, zone: Option<FixedOffset>) -> Option<i64> {
    let mut numbers = text.split(|c: char| !c.is_ascii_digit());
    let has_year = numbers.any(|digits| digits.len() == 4);
    if !has_year || text.starts_with(['-', '+']) {
        return None;
    }
    PERIODS
        .iter()
        .find_map(|pattern| by_pattern(text, &[pattern], zone))
}

/// Such as 2024013118.
fn may_be_date_and_hour(text: &str) -> bool {
    let is_recent = text.starts_with("19") || text.starts_with("20");
    is_recent && by_pattern(text, &["%Y%m%d%H"], None).is_some()
}

fn year_first(text: &str, zone: Option<FixedOffset>) -> Option<i64> {
    let (text, zone) = match text.strip_suffix(" UTC") {
        Some(rest) => (rest, None),
        None => (text, zone),
    };
    for date in DATES {
        for clock in CLOCKS {
            // In 2024-01-31-18, the last number is no offset.
            let zones = if clock.is_empty() {
                &ZONES[..1]
            } else {
                &ZONES
            };
            let parse = |offset: &&str| by_pattern(text, &[date, clock, offset], zone);
            if let Some(time) = zones.iter().find_map(parse) {
                return Some(time);
            }
        }
    }
    None
}

fn by_pattern(text: &str, parts: &[&str], zone: Option<FixedOffset>) -> Option<i64> {
    let mut fields = Parsed::new();
    let items = parts.iter().flat_map(|part| StrftimeItems::new(part));
    chrono::format::parse(&mut fields, text, items).ok()?;
    // `%Y` would take the 24 of 31.01.24 for a year of the first century.
    if fields.year().is_some_and(|year| year < 100) {
        return None;
    }
    if fields.hour_mod_12().is_none() && fields.minute().is_none() {
        begin_period(&mut fields).ok()?;
    }
    if fields.minute().is_none() {
        fields.set_minute(0).ok()?;
    }
    let clock = match fields.hour_mod_12() {
        Some(_) => fields.to_naive_time().ok()?,
        None => NaiveTime::MIN,
    };
    let local = fields.to_naive_date().ok()?.and_time(clock);
    let offset_s = fields.offset().or(zone.map(|zone| zone.local_minus_utc()));
    Some(local.and_utc().timestamp_millis() - 1000 * i64::from(offset_s.unwrap_or(0)))
}

/// Completes a year, a quarter, a month or an ISO week with its first day.
fn begin_period(fields: &mut Parsed) -> ParseResult<()> {
    let finer = [
        fields.day(),
        fields.ordinal(),
        fields.week_from_mon(),
        fields.week_from_sun(),
    ];
    if fields.weekday().is_some() || finer.iter().any(Option::is_some) {
        return Ok(());
    }
    if fields.isoweek().is_some() {
        return fields.set_weekday(Weekday::Mon);
    }
    if fields.month().is_none() {
        let quarter = fields.quarter().unwrap_or(1);
        fields.set_month(i64::from(3 * quarter - 2))?;
    }
    fields.set_day(1)
}

/// Reads a decimal number without the rounding of a float.
fn number(text: &str, unit_ns: i128) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits: i128 = format!("{whole}{fraction}").parse().ok()?;
    let per_millisecond = 10_i128.checked_pow(u32::try_from(fraction.len() + 6).ok()?)?;
    let time_ms = digits.checked_mul(unit_ns)?.div_euclid(per_millisecond);
    time_ms.try_into().ok()
}

/// Parses a time on the command line, which may also count back from now.
pub fn parse_argument(text: &str) -> Result<i64, &'static str> {
    let text = text.trim();
    let time = usual(text, None).or_else(|| before_now(text));
    time.ok_or(
        "expected a time such as 2024-01-31, '2024-01-31 18:00' (UTC), 2024-01-31T18:00:00+01:00, \
         now or now-2h",
    )
}

/// The end of a span on the command line.
#[derive(Clone, Copy)]
pub struct End {
    pub time_ms: i64,
    /// The number in a time such as `now-6m`, if the user may have meant months.
    pub minutes_or_months: Option<u32>,
}

impl End {
    pub fn parse(text: &str) -> Result<End, &'static str> {
        const USUAL_MONTHS: [u32; 9] = [1, 2, 3, 4, 6, 9, 12, 18, 24];
        let number = span_before_now(text.trim()).and_then(|span| span.strip_suffix('m'));
        let number = number.and_then(|digits| digits.trim().parse().ok());
        Ok(End {
            time_ms: parse_argument(text)?,
            minutes_or_months: number.filter(|number| USUAL_MONTHS.contains(number)),
        })
    }
}

pub fn now_ms() -> i64 {
    DateTime::<Utc>::from(SystemTime::now()).timestamp_millis()
}

fn before_now(text: &str) -> Option<i64> {
    let now_ms = now_ms();
    if text == "now" {
        return Some(now_ms);
    }
    let span = humantime::parse_duration(span_before_now(text)?).ok()?;
    now_ms.checked_sub(span.as_millis().try_into().ok()?)
}

fn span_before_now(text: &str) -> Option<&str> {
    let after_now = text.strip_prefix("now").unwrap_or(text).trim_start();
    let span = after_now.strip_prefix('-').or(text.strip_suffix("ago"))?;
    Some(span.trim())
}

/// Writes a time by RFC 3339 if its year has four digits, and otherwise as a number.
pub fn format(time_ms: i64) -> String {
    match DateTime::from_timestamp_millis(time_ms) {
        Some(time) if (0..=9999).contains(&time.year()) => {
            time.to_rfc3339_opts(SecondsFormat::AutoSi, true)
        }
        _ => format!("{RAW_PREFIX}{time_ms}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2024-01-31T18:00:00Z.
    const EVENING: i64 = 1_706_724_000_000;
    const HOUR: i64 = 3_600_000;

    #[test]
    fn the_usual_forms_give_the_same_time() {
        for text in [
            "2024-01-31T18:00:00Z",
            "2024-01-31T18:00Z",
            "2024-01-31 19:00:00+01",
            "2024-01-31 13:00:00 -0500",
            "2024-01-31 18:00:00.0004 UTC",
            "2024/1/31 6:00 PM",
            "2024-01-31T18:00",
            "1706724000",
            "1706724000000",
        ] {
            assert_eq!(parse_argument(text), Ok(EVENING), "{text}");
        }
        assert_eq!(parse_argument("2024-01-31"), Ok(EVENING - 18 * HOUR));
        assert_eq!(parse_argument("1706724000.001"), Ok(EVENING + 1));
        for text in ["now-2h", "now - 120m", "-2h", "2 hours ago"] {
            let earlier = parse_argument(text).unwrap();
            assert_eq!((parse_argument("now").unwrap() - earlier) / HOUR, 2);
        }
    }

    #[test]
    fn an_ambiguous_time_needs_its_format() {
        for (text, format) in [
            ("31.01.2024 18:00", "%d.%m.%Y %H:%M"),
            ("24-01-31 18:00", "%y-%m-%d %R"),
            ("2024013118", "%Y%m%d%H"),
            ("2024-01-31-18", "%F-%H"),
            ("1706724000000000000", "ns"),
        ] {
            assert_eq!(usual(text, None), None, "{text}");
            assert_eq!(
                TimeFormat::named(format).unwrap().parse(text, None),
                Some(EVENING)
            );
        }
        for text in [
            "",
            "2024",
            "45322.75",
            "2024-02-30",
            "2024-01-31 18:00 CET",
            "2h",
        ] {
            assert!(parse_argument(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_period_stands_for_its_first_moment() {
        let april = usual("2024-04-01", None);
        for text in [
            "2024-04",
            "2024/4",
            "2024M04",
            "Apr 2024",
            "2024 APRIL",
            "04/2024",
            "2024-Q2",
            "2024Q2",
            "Q2 2024",
            "2024-W14",
        ] {
            assert_eq!(usual(text, None), april, "{text}");
        }
        assert_eq!(usual("Apr-2024", None), april);
        assert_eq!(usual("2025-W01", None), usual("2024-12-30", None));
        for text in [
            "2024", "202404", "2024.4", "2024 4", "2024-13", "2024-Q5", "2024-W53", "Apr-24",
            "4/124",
        ] {
            assert_eq!(usual(text, None), None, "{text}");
        }

        let with = |pattern, text| TimeFormat::named(pattern).unwrap().parse(text, None);
        assert_eq!(with("%Y%m", "202404"), april);
        assert_eq!(with("%b-%y", "Apr-24"), april);
        assert_eq!(with("%Y-%M", "2024-04"), None, "%M is the minute");
        assert_eq!(with("%Y-%d", "2024-04"), None);
        let year = usual("2024-01-01", None);
        assert_eq!(with("%Y", "2024"), year);
        assert_eq!(TimeFormat::of_column("Year").parse("2024", None), year);
    }

    #[test]
    fn the_offset_is_only_for_times_without_a_zone() {
        let zone = FixedOffset::east_opt(3600);
        for text in [
            "2024-01-31 19:00",
            "2024-01-31 18:00 UTC",
            "2024-01-31 20:00+02:00",
        ] {
            assert_eq!(usual(text, zone), Some(EVENING), "{text}");
        }
    }

    #[test]
    fn every_time_comes_back_from_its_text() {
        for time in [
            i64::MIN,
            -62_000_000_000_000,
            -1,
            0,
            EVENING + 10,
            1 << 50,
            i64::MAX,
        ] {
            assert_eq!(usual(&format(time), None), Some(time));
        }
    }
}
