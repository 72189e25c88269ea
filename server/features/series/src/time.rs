//! Times, in milliseconds since 1970. Their range is so narrow that no sum of two overflows.

use std::ops::Range;

pub const MINUTE_MS: i64 = 60_000;
pub const HOUR_MS: i64 = 60 * MINUTE_MS;
pub const DAY_MS: i64 = 24 * HOUR_MS;

/// The years 0 to 9999, which RFC 3339 can name. Both ends are midnights.
pub const ALL_TIMES: Range<i64> = -719_528 * DAY_MS..2_932_897 * DAY_MS;

/// The nearest bound within [`ALL_TIMES`].
pub fn clamp(time: i64) -> i64 {
    time.clamp(ALL_TIMES.start, ALL_TIMES.end)
}

/// The reading of a wall clock, in microseconds since 1970, as a time.
pub fn of_micros(micros: u64) -> i64 {
    clamp((micros / 1000).cast_signed())
}

pub fn round_down(time: i64, width: i64) -> i64 {
    time - time.rem_euclid(width)
}

pub fn round_up(time: i64, width: i64) -> i64 {
    round_down(time + width - 1, width)
}
