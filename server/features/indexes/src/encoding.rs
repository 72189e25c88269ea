//! Encodes a JSON value as bytes that sort like the value. No encoding begins with another, so they
//! can be concatenated, and inverting all bits reverses their order.
//!
//! | value | bytes |
//! | --- | --- |
//! | null, false, true | 1, 2, 3 |
//! | negative number | 4, and the inverted bytes of its magnitude |
//! | zero | 5 |
//! | positive number | 6, and its magnitude |
//! | string | 7, each byte of its UTF-8 plus one, 0 |
//!
//! A magnitude is written as 0.DIGITS × 10^E, without leading or trailing zeros. It takes E + 32768 in
//! two bytes, big endian, then each pair of digits plus one, and then 0. So numbers keep every digit,
//! and `1`, `1.0` and `10e-1` are the same.

use calamus_indexing::json;

pub const NULL: u8 = 1;
pub const FALSE: u8 = 2;
pub const TRUE: u8 = 3;
pub const NEGATIVE: u8 = 4;
const ZERO: u8 = 5;
pub const POSITIVE: u8 = 6;
pub const STRING: u8 = 7;

/// Encodes a well-formed JSON text. The error completes "the field ...".
pub fn encode(value: &str) -> Result<Vec<u8>, &'static str> {
    match value.as_bytes()[0] {
        b'n' => Ok(vec![NULL]),
        b'f' => Ok(vec![FALSE]),
        b't' => Ok(vec![TRUE]),
        b'"' => string(value),
        b'{' => Err("has an object; give null, a boolean, a number or a string"),
        b'[' => {
            Err("has an array in the place of a value; give null, a boolean, a number or a string")
        }
        _ => {
            number(value).ok_or("has a number with an exponent beyond 32,000; give it as a string")
        }
    }
}

fn string(value: &str) -> Result<Vec<u8>, &'static str> {
    let text =
        json::string(value).map_err(|_| "has half of a surrogate pair; give valid Unicode")?;
    let mut encoded = Vec::with_capacity(text.len() + 2);
    encoded.push(STRING);
    // UTF-8 never has the byte 255.
    encoded.extend(text.bytes().map(|byte| byte + 1));
    encoded.push(0);
    Ok(encoded)
}

fn number(value: &str) -> Option<Vec<u8>> {
    let magnitude = value.trim_start_matches('-');
    let (decimal, exponent) = magnitude.split_once(['e', 'E']).unwrap_or((magnitude, "0"));
    let (whole, fraction) = decimal.split_once('.').unwrap_or((decimal, ""));
    let digits = [whole, fraction].concat();
    let digits = digits.trim_start_matches('0');
    if digits.is_empty() {
        return Some(vec![ZERO]);
    }
    let exponent =
        i64::from(exponent.parse::<i32>().ok()?) + digits.len() as i64 - fraction.len() as i64;

    let mut encoded = Vec::with_capacity(digits.len() / 2 + 5);
    encoded.push(POSITIVE);
    encoded.extend(u16::try_from(exponent + 32768).ok()?.to_be_bytes());
    for pair in digits.trim_end_matches('0').as_bytes().chunks(2) {
        let tens = pair[0] - b'0';
        let ones = pair.get(1).map_or(0, |digit| digit - b'0');
        encoded.push(10 * tens + ones + 1);
    }
    encoded.push(0);
    if value.starts_with('-') {
        invert(&mut encoded);
        encoded[0] = NEGATIVE;
    }
    Some(encoded)
}

pub fn invert(bytes: &mut [u8]) {
    for byte in bytes {
        *byte = !*byte;
    }
}

/// The least and the greatest first byte of the values that have the same type as this one.
pub fn type_range(encoded: &[u8]) -> (u8, u8) {
    match encoded[0] {
        FALSE | TRUE => (FALSE, TRUE),
        NEGATIVE | ZERO | POSITIVE => (NEGATIVE, POSITIVE),
        other => (other, other),
    }
}

/// What follows the first value of `bytes`, which may be inverted. `None` if it is malformed.
pub fn skip(bytes: &[u8]) -> Option<&[u8]> {
    let (&tag, rest) = bytes.split_first()?;
    let mask = if tag > 127 { 255 } else { 0 };
    let (rest, end) = match tag ^ mask {
        NULL | FALSE | TRUE | ZERO => return Some(rest),
        NEGATIVE => (rest.get(2..)?, !mask),
        POSITIVE => (rest.get(2..)?, mask),
        STRING => (rest, mask),
        _ => return None,
    };
    let length = rest.iter().position(|byte| *byte == end)?;
    Some(&rest[length + 1..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_sort_like_their_values_in_both_directions() {
        // Values with `=` between them are equal.
        let ascending = r#"null false true -1e400 -9007199254740993 -9007199254740992 -10=-1E+1 -1.05 -1
            -0.001 0=-0=0.000=0e99999999999 1e-400 0.09 0.1 0.10000000000000000001 1=1.0=10e-1=0.01e2
            1.001 1.01 1.1 99 100 101 9007199254740992 9007199254740993 1e400
            "" "\u0000" "\u0000a" "A" "a"="\u0061" "a\u0000" "ab" "é" "😀"="\ud83d\ude00""#;
        let mut before = vec![0];
        let mut inverted_before = vec![255];
        for equal in ascending.split_whitespace() {
            let all: Vec<_> = equal
                .split('=')
                .map(|value| encode(value).unwrap())
                .collect();
            assert!(all.iter().all(|one| *one == all[0]), "{equal}");
            let mut inverted = all[0].clone();
            invert(&mut inverted);
            assert!(before < all[0] && inverted_before > inverted, "{equal}");
            for encoded in [&all[0], &inverted] {
                assert_eq!(
                    skip(&[encoded, &b"\0\xff"[..]].concat()),
                    Some(&b"\0\xff"[..])
                );
            }
            before.clone_from(&all[0]);
            inverted_before = inverted;
        }
    }

    #[test]
    fn golden_bytes() {
        assert_eq!(encode("12.5").unwrap(), [6, 128, 2, 13, 51, 0]);
        assert_eq!(encode("-12.5").unwrap(), [4, 127, 253, 242, 204, 255]);
        assert_eq!(encode(r#""ab""#).unwrap(), *b"\x07bc\0");
    }

    #[test]
    fn what_cannot_be_sorted_is_refused() {
        for value in ["{}", "[]", "1e40000", "1e-99999999999", r#""\ud83d""#] {
            assert!(encode(value).is_err(), "{value}");
        }
    }
}
