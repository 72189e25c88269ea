//! Tells by its first bytes whether the input is a dump, and of which kind of tree.

use calamus_commands::input::{Buffer, InputError};

/// How far the input is searched. Only an input that begins with this much padding is not
/// recognised.
const SEARCH_BYTES: usize = 4096;

/// What the first bytes say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Beginning {
    /// The first line of a dump in the format `entries`, of a plain tree.
    Dump,
    /// The same, of a multi-value tree.
    MultiValueDump,
    /// The header that `dump` gives the CSV of a multi-value tree.
    MultiValueTable,
    /// What `database dump` writes.
    DatabaseDump,
    Other,
}

/// How each of them begins, without what [`is_padding`] accepts. The first that fits applies.
const SIGNS: [(&[u8], Beginning); 4] = [
    (b"calamusdatabasedump", Beginning::DatabaseDump),
    (b"{calamus_dump:{format:2", Beginning::MultiValueDump),
    (b"{calamus_dump:", Beginning::Dump),
    (b"keymulti_value", Beginning::MultiValueTable),
];

impl Beginning {
    /// Consumes nothing. It reads no more than it must, because a pipe may go idle.
    pub fn of(text: &mut Buffer) -> Result<Beginning, InputError> {
        loop {
            let head = &text.rest()[..text.rest().len().min(SEARCH_BYTES)];
            let is_final = text.has_ended() || head.len() == SEARCH_BYTES;
            let bare: Vec<u8> = head
                .iter()
                .copied()
                .filter(|byte| !is_padding(*byte))
                .collect();
            let may_fit =
                |sign: &[u8]| bare.starts_with(sign) || (!is_final && sign.starts_with(&bare));
            match SIGNS.into_iter().find(|(sign, _)| may_fit(sign)) {
                None => return Ok(Beginning::Other),
                Some((sign, beginning)) if bare.starts_with(sign) => return Ok(beginning),
                Some(_) => text.read_more()?,
            };
        }
    }
}

/// Whitespace, quotes, separators and the bytes of a byte-order mark. Editors and spreadsheets
/// change these.
fn is_padding(byte: u8) -> bool {
    byte.is_ascii_whitespace() || b"\",;|\xef\xbb\xbf".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dump_is_recognised_however_it_was_saved() {
        for (text, expected) in [
            (
                r#"{"calamus_dump":{"format":1,"tree":"t"}}"#,
                Beginning::Dump,
            ),
            (
                "\u{feff}\r\n{\r\n  \"calamus_dump\": {\r\n    \"format\": 2,",
                Beginning::MultiValueDump,
            ),
            (
                "\u{feff}\"key\";\"multi_value\"\r\n",
                Beginning::MultiValueTable,
            ),
            ("key\tmulti_value", Beginning::MultiValueTable),
            ("key,value\r\n", Beginning::Other),
            (r#"{"calamus":1}"#, Beginning::Other),
            ("{", Beginning::Other),
            ("", Beginning::Other),
        ] {
            assert_eq!(
                Beginning::of(&mut Buffer::of(text.as_bytes())).unwrap(),
                expected,
                "{text}"
            );
        }
    }
}
