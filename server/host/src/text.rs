//! Text files, as editors save them.

/// Decodes UTF-8 or UTF-16, with or without a byte order mark. Settings contain no NUL character,
/// so the position of a zero byte reveals the UTF-16 byte order.
pub fn decode_text(mut bytes: &[u8]) -> Result<String, String> {
    while let Some(rest) = bytes.strip_prefix(b"\xef\xbb\xbf") {
        bytes = rest;
    }
    let units = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes
            .chunks(2)
            .map(|pair| unit([pair[0], pair.get(1).copied().unwrap_or(0)]))
            .collect();
        String::from_utf16(&units)
            .map_err(|_| "the file is invalid UTF-16; save it as UTF-8".to_owned())
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => units(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => units(rest, u16::from_be_bytes),
        [1..=255, 0, ..] => units(bytes, u16::from_le_bytes),
        [0, 1..=255, ..] => units(bytes, u16::from_be_bytes),
        _ => String::from_utf8(bytes.to_vec()).map_err(|error| {
            let before = &bytes[..error.utf8_error().valid_up_to()];
            let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
            format!(
                "line {line} has a character that is not saved as UTF-8; save the file as UTF-8"
            )
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_full_of_byte_order_marks_does_not_overflow_the_stack() {
        let text = "\u{feff}".repeat(300_000) + "a";
        assert_eq!(decode_text(text.as_bytes()).as_deref(), Ok("a"));
    }
}
