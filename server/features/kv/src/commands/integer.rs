//! `--as int`: values as the signed 64-bit integers that `incr` and the operation `add` store.

use calamus_commands::bytes;
use calamus_host::failure::{Exit, Failure};
use clap::ValueEnum;

/// How to interpret a value. Values have no type, so a command never guesses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum ValueType {
    Int,
}

/// The number in a value of 8 bytes, little endian.
pub(super) fn decode(value: &[u8]) -> Option<i64> {
    value.try_into().ok().map(i64::from_le_bytes)
}

/// The value for a number in decimal digits.
pub(super) fn encode(digits: &[u8]) -> Result<Vec<u8>, Failure> {
    let text = String::from_utf8_lossy(digits);
    let number: i64 = text.trim().parse().map_err(|error| {
        let shown = bytes::shorten(&bytes::escape(digits));
        let next = format!("give a whole number from {} to {}", i64::MIN, i64::MAX);
        Failure::new(format!("`{shown}` is not an integer"), error, next).with_exit(Exit::Usage)
    })?;
    Ok(number.to_le_bytes().to_vec())
}

/// Whether a value has the length of an integer, and ends as one below 2^56 does and no text does.
pub(super) fn is_likely(value: &[u8]) -> bool {
    decode(value).is_some() && matches!(value.last(), Some(0x00 | 0xff))
}
