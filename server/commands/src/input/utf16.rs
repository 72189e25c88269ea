//! Converts UTF-16 to UTF-8 while reading.

use std::collections::VecDeque;
use std::io::{self, Read};

pub(super) struct Utf16<R> {
    input: R,
    big_endian: bool,
    /// The bytes of an incomplete character.
    rest: Vec<u8>,
    /// Converted text that has not been read yet.
    text: VecDeque<u8>,
}

impl<R: Read> Utf16<R> {
    pub fn new(input: R, big_endian: bool) -> Utf16<R> {
        Utf16 {
            input,
            big_endian,
            rest: Vec::new(),
            text: VecDeque::new(),
        }
    }

    /// Converts the next chunk, or returns `false` at the end.
    fn fill(&mut self) -> io::Result<bool> {
        let mut chunk = vec![0; 1 << 16];
        let count = self.input.read(&mut chunk)?;
        let bad = |what: &str| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("it is invalid UTF-16: {what}"),
            )
        };
        if count == 0 {
            // Ignore one trailing byte, usually a line break appended as ASCII. The parser reports
            // a cut document.
            let left = std::mem::take(&mut self.rest);
            return if left.len() < 2 {
                Ok(false)
            } else {
                Err(bad("it ends within a character"))
            };
        }
        self.rest.extend_from_slice(&chunk[..count]);
        let unit = if self.big_endian {
            u16::from_be_bytes
        } else {
            u16::from_le_bytes
        };
        let mut units: Vec<u16> = self.rest.as_chunks().0.iter().copied().map(unit).collect();
        // Keep a high surrogate until its partner arrives.
        if units
            .last()
            .is_some_and(|last| (0xd800..0xdc00).contains(last))
        {
            units.pop();
        }
        self.rest.drain(..units.len() * 2);
        self.text = String::from_utf16(&units)
            .map_err(|_| bad("it has an unpaired surrogate"))?
            .into_bytes()
            .into();
        Ok(true)
    }
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.text.is_empty() && self.fill()? {}
        self.text.read(into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversion_does_not_depend_on_the_read_size() {
        /// Returns a few bytes per read.
        struct Few<'a>(&'a [u8], usize);
        impl Read for Few<'_> {
            fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
                let limit = into.len().min(self.1);
                self.0.read(&mut into[..limit])
            }
        }
        let text = "{\"id\":\"Łódź 👩‍💻\"}\r\n";
        for big_endian in [false, true] {
            let unit = |unit: u16| {
                if big_endian {
                    unit.to_be_bytes()
                } else {
                    unit.to_le_bytes()
                }
            };
            let bytes: Vec<u8> = text.encode_utf16().flat_map(unit).collect();
            for few in 1..7 {
                let mut read = String::new();
                Utf16::new(Few(&bytes, few), big_endian)
                    .read_to_string(&mut read)
                    .unwrap();
                assert_eq!(read, text);
            }
        }
        let alone = Utf16::new(&[0, 0xd8, b'a', 0][..], false)
            .read_to_end(&mut Vec::new())
            .unwrap_err();
        assert!(alone.to_string().contains("invalid UTF-16"), "{alone}");
    }
}
