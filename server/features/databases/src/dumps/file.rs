//! The file of a database's dump, in version 1.
//!
//! ```text
//! file    the line "calamus database dump 1", and then the parts
//! part    length (u32), CRC-32 of the body (u32), body: a `DumpPart` as protobuf
//! ```
//!
//! The first part is the manifest. It counts the entries, so a file that is cut off is noticed.

use std::io::{self, BufRead, ErrorKind, Read, Write};

use bytes::Bytes;
use calamus_proto::v1::DumpPart;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};

const NAME: &[u8] = b"calamus database dump ";
const VERSION: &[u8] = b"1\n";
/// The largest value, with its key.
pub const MAX_PART_BYTES: usize = 9 << 20;
/// A node writes fewer entries or trees into a part. Empty ones would take much memory once decoded.
const MAX_PART_FIELDS: usize = 200_000;

pub fn write_header(out: &mut impl Write) -> io::Result<()> {
    out.write_all(&[NAME, VERSION].concat())
}

pub fn write_part(out: &mut impl Write, part: &DumpPart) -> io::Result<()> {
    let body = part.encode_to_vec();
    out.write_all(&(body.len() as u32).to_le_bytes())?;
    out.write_all(&crc32fast::hash(&body).to_le_bytes())?;
    out.write_all(&body)
}

/// Fails with what the input seems to be instead.
pub fn read_header(input: &mut impl BufRead) -> io::Result<()> {
    let mut line = Vec::new();
    input.take(64).read_until(b'\n', &mut line)?;
    let unmarked = line.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&line);
    let was_saved_as_text = line.starts_with(b"\xff\xfec\0a\0l\0")
        || (unmarked.starts_with(NAME) && (unmarked != line || line.ends_with(b"\r\n")));
    let why = match line.strip_prefix(NAME) {
        Some(VERSION) => return Ok(()),
        _ if was_saved_as_text => "it was saved or sent as text, which has changed its bytes",
        Some(_) => "a later version of Calamus has written it",
        None if line.is_empty() => "it is empty",
        None if line.starts_with(b"\x1f\x8b") || line.starts_with(b"\x28\xb5\x2f\xfd") => {
            "it is compressed, so unpack it into `calamus database load -`"
        }
        None => {
            "it is no dump of a database; `calamus load` reads a table, or the dump of one tree"
        }
    };
    Err(io::Error::other(why))
}

/// `None` at the end of the input.
pub fn read_part(input: &mut impl BufRead) -> io::Result<Option<DumpPart>> {
    if input.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let damaged = || io::Error::other("a part of it is damaged");
    let length = read_number(input)? as usize;
    let checksum = read_number(input)?;
    if length > MAX_PART_BYTES {
        return Err(damaged());
    }
    let mut body = vec![0; length];
    fill(input, &mut body)?;
    let has_few_fields = count_fields(&body).is_some_and(|count| count <= MAX_PART_FIELDS);
    if crc32fast::hash(&body) != checksum || !has_few_fields {
        return Err(damaged());
    }
    DumpPart::decode(Bytes::from(body))
        .map(Some)
        .map_err(|_| damaged())
}

/// The number of fields in the one message that a part holds.
fn count_fields(mut body: &[u8]) -> Option<usize> {
    decode_key(&mut body).ok()?;
    if decode_varint(&mut body).ok()? != body.len() as u64 {
        return None;
    }
    let mut count = 0;
    while !body.is_empty() {
        let (tag, wire_type) = decode_key(&mut body).ok()?;
        skip_field(wire_type, tag, &mut body, DecodeContext::default()).ok()?;
        count += 1;
    }
    Some(count)
}

fn read_number(input: &mut impl Read) -> io::Result<u32> {
    let mut bytes = [0; 4];
    fill(input, &mut bytes)?;
    Ok(u32::from_le_bytes(bytes))
}

fn fill(input: &mut impl Read, bytes: &mut [u8]) -> io::Result<()> {
    match input.read_exact(bytes) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
            Err(io::Error::other("it is cut off"))
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use calamus_fuzz::Fuzz;
    use calamus_proto::v1::dump_part::Kind;
    use calamus_proto::v1::{DumpedEntries, Entry};

    use super::*;

    fn file_of(entries: Vec<Entry>) -> Vec<u8> {
        let mut dumped = DumpedEntries::default();
        dumped.entries = entries;
        let mut part = DumpPart::default();
        part.kind = Some(Kind::Entries(dumped));
        let mut file = Vec::new();
        write_header(&mut file).unwrap();
        write_part(&mut file, &part).unwrap();
        file
    }

    fn read(mut file: &[u8]) -> io::Result<Option<DumpPart>> {
        read_header(&mut file)?;
        read_part(&mut file)
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_noticed() {
        let file = file_of(vec![Entry {
            key: "k".into(),
            value: "v".into(),
            version: 7,
        }]);
        assert!(read(&file).unwrap().is_some());
        for at in 0..file.len() {
            assert!(!matches!(read(&file[..at]), Ok(Some(_))), "cut at {at}");
            for bit in 0..8 {
                let mut changed = file.clone();
                changed[at] ^= 1 << bit;
                assert!(read(&changed).is_err(), "bit {bit} of byte {at}");
            }
        }
    }

    #[test]
    fn a_part_that_would_swell_in_memory_is_refused() {
        assert!(read(&file_of(vec![Entry::default(); MAX_PART_FIELDS + 1])).is_err());
    }

    #[test]
    fn another_file_is_told_what_it_is() {
        let cases: [(&[u8], &str); 7] = [
            (b"", "empty"),
            (b"calamus database dump 1\r\n", "as text"),
            (b"\xef\xbb\xbfcalamus database dump 1\n", "as text"),
            (b"\xff\xfec\0a\0l\0a\0", "as text"),
            (b"calamus database dump 2\n", "later version"),
            (b"\x1f\x8b\x08", "compressed"),
            (b"id,name\r\n", "`calamus load`"),
        ];
        for (file, cause) in cases {
            let message = read(file).unwrap_err().to_string();
            assert!(message.contains(cause), "{message}");
        }
    }

    /// The input is the body of a part, which gets a valid checksum. It is also read as a file.
    #[test]
    fn fuzz_database_dump() {
        const FRAMING_BYTES: usize = NAME.len() + VERSION.len() + 8;
        const MANIFEST: &[u8] = b"\x0a\x00";
        let file = file_of(vec![Entry {
            key: "k".into(),
            value: "v".into(),
            version: 7,
        }]);
        let fuzz = Fuzz::new([&file[FRAMING_BYTES..], MANIFEST, &file]);
        fuzz.memory_bytes(MAX_PART_BYTES + (1 << 20)).run(|input| {
            let length = (input.len() as u32).to_le_bytes();
            let framed = [&length, &crc32fast::hash(input).to_le_bytes(), input].concat();
            let part = read(input)
                .or_else(|_| read_part(&mut &framed[..]))
                .ok()??;
            if part.kind.is_some() {
                let mut written = Vec::new();
                write_part(&mut written, &part).unwrap();
                assert_eq!(read_part(&mut &written[..]).unwrap(), Some(part));
            }
            Some(())
        });
    }
}
