//! The names of backups and their objects. A backup id is a timestamp and a random suffix, so ids
//! are unique and sort by time.
//!
//! ```text
//! 20261126t222254.123456z-1a2b3c4d
//! ```

use std::fmt;

/// The name of a backup. Ids sort by start time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct BackupId(String);

const LENGTH: usize = 32;

/// The timestamps left unused before a full backup. Each attempt to close the previous chain may
/// use one.
const GAP_MICROS: u64 = 1_000;

impl BackupId {
    /// The id of a backup that starts at `wall_micros`. It always sorts after `newest`, which may
    /// come from a node with a different clock.
    #[must_use]
    pub(super) fn new(wall_micros: u64, suffix: u128, newest: Option<&Self>) -> Self {
        let mut micros = wall_micros.min(LAST_MICROS);
        let suffix = suffix as u32;
        loop {
            let id = Self::at(micros, suffix);
            match newest {
                Some(newest) if id.timestamp() <= newest.timestamp() => {
                    micros = newest.micros() + 1
                }
                _ => return id,
            }
        }
    }

    /// Like [`Self::new`], for a full backup: leaves a gap for [`Self::before`].
    pub(super) fn of_full(wall_micros: u64, suffix: u128, newest: Option<&Self>) -> Self {
        let earliest = newest.map_or(0, |newest| newest.micros() + GAP_MICROS);
        Self::new(wall_micros.max(earliest), suffix, newest)
    }

    /// An id between `parent` and this full backup, for the increment that closes the chain of
    /// `parent`.
    pub(super) fn before(&self, suffix: u128, parent: &Self) -> Self {
        Self::new(
            self.micros().saturating_sub(GAP_MICROS),
            suffix,
            Some(parent),
        )
    }

    fn at(micros: u64, suffix: u32) -> Self {
        let timestamp = rfc3339(micros).replace(['-', ':'], "").to_ascii_lowercase();
        Self(format!("{timestamp}-{suffix:08x}"))
    }

    fn timestamp(&self) -> &str {
        &self.0[..LENGTH - 8]
    }

    /// Microseconds since 1970.
    pub(super) fn micros(&self) -> u64 {
        let number = |range: std::ops::Range<usize>| {
            self.0[range]
                .parse::<u64>()
                .expect("checked when it was parsed")
        };
        let days = days_until(number(0..4), number(4..6), number(6..8));
        let second = number(9..11) * 3600 + number(11..13) * 60 + number(13..15);
        (days * 86_400 + second) * 1_000_000 + number(16..22)
    }

    /// Parses an id. Returns `None` if `text` is not a valid id.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        const PATTERN: &[u8; LENGTH] = b"00000000t000000.000000z-xxxxxxxx";
        let fits = text.len() == LENGTH
            && text
                .bytes()
                .zip(PATTERN)
                .all(|(byte, pattern)| match pattern {
                    b'0' => byte.is_ascii_digit(),
                    b'x' => byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte),
                    sign => byte == *sign,
                });
        let id = fits.then(|| Self(text.to_owned()))?;
        let suffix = u32::from_str_radix(&text[LENGTH - 8..], 16).ok()?;
        let real =
            id.0[..4] >= *"1970" && (b"01"..=b"12").contains(&id.0.as_bytes()[4..6].first_chunk()?);
        (real && Self::at(id.micros(), suffix) == id).then_some(id)
    }

    /// The id as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn manifest_name(&self) -> String {
        format!("{self}/manifest")
    }

    /// The object that marks an unfinished backup and records where to resume.
    pub(super) fn progress_name(&self) -> String {
        format!("{self}/progress")
    }

    /// The object that marks a backup whose removal has started.
    pub(super) fn expired_name(&self) -> String {
        format!("{self}/expired")
    }

    /// Parts are numbered from 1.
    pub(super) fn part_name(&self, number: usize) -> String {
        format!("{self}/part-{number:06}")
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Microseconds since 1970 in the form `2026-11-26T22:22:54.123456Z`.
pub(super) fn rfc3339(micros: u64) -> String {
    let seconds = micros / 1_000_000;
    let micros = micros % 1_000_000;
    let days = seconds / 86_400;
    let second = seconds % 86_400;
    let (year, month, day) = date(days);
    let hour = second / 3600;
    let minute = second / 60 % 60;
    let second = second % 60;
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z")
}

/// The last microsecond of the year 9999.
const LAST_MICROS: u64 = 253_402_300_799_999_999;

/// Converts days since 1970-01-01 to year, month and day. From Howard Hinnant, "chrono-Compatible
/// Low-Level Date Algorithms".
fn date(days: u64) -> (u64, u64, u64) {
    let days = days + 719_468;
    let era = days / 146_097;
    let day = days % 146_097;
    let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let shifted = (5 * day + 2) / 153;
    let day = day - (153 * shifted + 2) / 5 + 1;
    let month = if shifted < 10 {
        shifted + 3
    } else {
        shifted - 9
    };
    (era * 400 + year + u64::from(month <= 2), month, day)
}

/// The inverse of [`date`].
fn days_until(year: u64, month: u64, day: u64) -> u64 {
    let year = year - u64::from(month <= 2);
    let era = year / 400;
    let year = year % 400;
    let shifted = (month + 9) % 12;
    let day = (153 * shifted + 2) / 5 + day.max(1) - 1;
    era * 146_097 + year * 365 + year / 4 - year / 100 + day - 719_468
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_encodes_its_timestamp() {
        let id = BackupId::new(1_795_731_774_123_456, 0x1_1a2b_3c4d, None);
        assert_eq!(id.as_str(), "20261126t222254.123456z-1a2b3c4d");
        assert_eq!(
            BackupId::new(951_782_400_000_000, 0, None).as_str(),
            "20000229t000000.000000z-00000000"
        );
        for micros in (0..4000)
            .map(|step| step * 86_399_123_456 * 7)
            .chain([0, LAST_MICROS])
        {
            let id = BackupId::new(micros, 7, None);
            assert_eq!(
                (id.micros(), BackupId::parse(id.as_str())),
                (micros, Some(id.clone()))
            );
        }
    }

    #[test]
    fn a_clock_that_goes_back_does_not_change_the_order() {
        let first = BackupId::new(5_000_000, 9, None);
        for wall in [0, 4_999_999, 5_000_000] {
            let next = BackupId::new(wall, 1, Some(&first));
            assert!(next > first && next.micros() == 5_000_001, "{next}");
        }
        assert_eq!(
            BackupId::new(6_000_000, 1, Some(&first)).micros(),
            6_000_000
        );
    }

    #[test]
    fn invalid_ids_are_rejected() {
        let good = "20261126t222254.123456z-1a2b3c4d";
        assert!(BackupId::parse(good).is_some());
        for bad in [
            "",
            "lost+found",
            "20261126T222254.123456z-1a2b3c4d",
            "20261326t222254.123456z-1a2b3c4d",
            "20261131t222254.123456z-1a2b3c4d",
            "20260026t222254.123456z-1a2b3c4d",
            "00011126t222254.123456z-1a2b3c4d",
            "20261126t222260.123456z-1a2b3c4d",
            "20261126t222254.123456z-1a2b3c4D",
            "20261126t222254.123456z-1a2b3c4",
        ] {
            assert_eq!(BackupId::parse(bad), None, "{bad}");
        }
    }
}
