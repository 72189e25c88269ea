//! Reads the header blocks of one connection (HPACK, RFC 7541), and leaves out each `:authority`
//! that `h2` would refuse.
//!
//! A block may refer to the fields of earlier ones, which the client and `h2` keep in equal tables.
//! Leaving a field out would make those tables differ. So this module keeps the table too. From the
//! first unusable authority on, it writes every block again without such references, and `h2` no
//! longer needs its table. Until then, no block is changed.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use httlib_huffman::DecoderSpeed;
use hyper::http::uri::Authority;

/// The largest header block, as it arrives and as it is written again. `h2` takes a quarter of
/// that.
pub const MAX_BLOCK_BYTES: usize = 64 << 10;
/// The default of SETTINGS_HEADER_TABLE_SIZE, which the server does not change.
const MAX_TABLE_BYTES: usize = 4096;
/// What an entry of the table counts besides its name and its value.
const ENTRY_OVERHEAD_BYTES: usize = 32;
const AUTHORITY: &[u8] = b":authority";

/// The leading bits of a field, in the order in which they are tested.
const INDEXED: u8 = 0x80;
const LITERAL_TO_STORE: u8 = 0x40;
const TABLE_SIZE: u8 = 0x20;
/// The leading bit of a string.
const HUFFMAN: u8 = 0x80;

/// The names of the static table. The first has the index 1.
#[rustfmt::skip]
const STATIC_NAMES: [&str; 61] = [
    ":authority", ":method", ":method", ":path", ":path", ":scheme", ":scheme", ":status",
    ":status", ":status", ":status", ":status", ":status", ":status", "accept-charset",
    "accept-encoding", "accept-language", "accept-ranges", "accept", "access-control-allow-origin",
    "age", "allow", "authorization", "cache-control", "content-disposition", "content-encoding",
    "content-language", "content-length", "content-location", "content-range", "content-type",
    "cookie", "date", "etag", "expect", "expires", "from", "host", "if-match", "if-modified-since",
    "if-none-match", "if-range", "if-unmodified-since", "last-modified", "link", "location",
    "max-forwards", "proxy-authenticate", "proxy-authorization", "range", "referer", "refresh",
    "retry-after", "server", "set-cookie", "strict-transport-security", "transfer-encoding",
    "user-agent", "vary", "via", "www-authenticate",
];

/// The bytes break the rules of HTTP/2, or exceed a limit. The connection cannot continue.
#[derive(Debug, PartialEq, Eq)]
pub struct Malformed;

/// A field in the table.
struct Entry {
    name: Bytes,
    /// As it has arrived, with its length.
    encoded_value: Vec<u8>,
    size_bytes: usize,
    is_usable: bool,
}

enum Field<'a> {
    Static(usize),
    Stored(Arc<Entry>),
    Literal {
        name: Bytes,
        encoded_value: &'a [u8],
    },
    UnusableAuthority,
}

/// The header blocks of one connection.
pub struct Blocks {
    /// The newest entry comes first.
    table: VecDeque<Arc<Entry>>,
    table_bytes: usize,
    table_limit_bytes: usize,
    is_rewriting: bool,
}

impl Default for Blocks {
    fn default() -> Blocks {
        Blocks {
            table: VecDeque::new(),
            table_bytes: 0,
            table_limit_bytes: MAX_TABLE_BYTES,
            is_rewriting: false,
        }
    }
}

impl Blocks {
    /// Reads the next block. Returns what `h2` must get in its place, if that differs.
    pub fn read(&mut self, mut block: &[u8]) -> Result<Option<Vec<u8>>, Malformed> {
        let mut fields = Vec::with_capacity(16);
        while let Some(&first) = block.first() {
            if first & INDEXED != 0 {
                let index = take_integer(&mut block, 7)?;
                fields.push(self.indexed(index)?);
            } else if first & LITERAL_TO_STORE != 0 {
                fields.push(self.literal_to_store(&mut block)?);
            } else if first & TABLE_SIZE != 0 {
                let limit_bytes = take_integer(&mut block, 5)?;
                self.resize(limit_bytes)?;
            } else {
                fields.push(self.literal(&mut block)?);
            }
        }
        self.is_rewriting |= fields
            .iter()
            .any(|field| matches!(field, Field::UnusableAuthority));
        if self.is_rewriting {
            write(&fields).map(Some)
        } else {
            Ok(None)
        }
    }

    fn indexed(&self, index: usize) -> Result<Field<'static>, Malformed> {
        match index {
            0 => Err(Malformed),
            // Its value is empty.
            1 => Ok(Field::UnusableAuthority),
            _ if index <= STATIC_NAMES.len() => Ok(Field::Static(index)),
            _ => self.entry(index).map(field_of),
        }
    }

    fn literal<'a>(&self, block: &mut &'a [u8]) -> Result<Field<'a>, Malformed> {
        let name = self.take_name(block, 4)?;
        let value = take_string(block)?;
        if name == AUTHORITY && !is_authority(&value.decode()?) {
            return Ok(Field::UnusableAuthority);
        }
        Ok(Field::Literal {
            name,
            encoded_value: value.encoded,
        })
    }

    fn literal_to_store(&mut self, block: &mut &[u8]) -> Result<Field<'static>, Malformed> {
        let name = self.take_name(block, 6)?;
        let value = take_string(block)?;
        let decoded = value.decode()?;
        let entry = Arc::new(Entry {
            size_bytes: name.len() + decoded.len() + ENTRY_OVERHEAD_BYTES,
            is_usable: name != AUTHORITY || is_authority(&decoded),
            encoded_value: value.encoded.to_vec(),
            name,
        });
        self.table_bytes += entry.size_bytes;
        self.table.push_front(entry.clone());
        self.evict();
        Ok(field_of(&entry))
    }

    fn take_name(&self, block: &mut &[u8], prefix_bits: u32) -> Result<Bytes, Malformed> {
        let index = take_integer(block, prefix_bits)?;
        if index == 0 {
            let name = take_string(block)?.decode()?;
            return Ok(name.into_owned().into());
        }
        match STATIC_NAMES.get(index - 1) {
            Some(name) => Ok(Bytes::from_static(name.as_bytes())),
            None => Ok(self.entry(index)?.name.clone()),
        }
    }

    /// `index` is beyond the static table.
    fn entry(&self, index: usize) -> Result<&Arc<Entry>, Malformed> {
        self.table
            .get(index - STATIC_NAMES.len() - 1)
            .ok_or(Malformed)
    }

    fn resize(&mut self, limit_bytes: usize) -> Result<(), Malformed> {
        if limit_bytes > MAX_TABLE_BYTES {
            return Err(Malformed);
        }
        self.table_limit_bytes = limit_bytes;
        self.evict();
        Ok(())
    }

    fn evict(&mut self) {
        while self.table_bytes > self.table_limit_bytes {
            let oldest = self.table.pop_back().expect("the bytes belong to entries");
            self.table_bytes -= oldest.size_bytes;
        }
    }
}

fn field_of(entry: &Arc<Entry>) -> Field<'static> {
    if entry.is_usable {
        Field::Stored(entry.clone())
    } else {
        Field::UnusableAuthority
    }
}

/// The test that `h2` applies.
fn is_authority(value: &[u8]) -> bool {
    Authority::try_from(value).is_ok()
}

/// Writes a block that neither reads nor changes the table.
fn write(fields: &[Field<'_>]) -> Result<Vec<u8>, Malformed> {
    let mut block = Vec::new();
    for field in fields {
        match field {
            Field::Static(index) => put_integer(&mut block, INDEXED, *index),
            Field::Stored(entry) => put_literal(&mut block, &entry.name, &entry.encoded_value),
            Field::Literal {
                name,
                encoded_value,
            } => put_literal(&mut block, name, encoded_value),
            Field::UnusableAuthority => {}
        }
        // One byte may stand for a whole entry.
        if block.len() > MAX_BLOCK_BYTES {
            return Err(Malformed);
        }
    }
    Ok(block)
}

fn put_literal(block: &mut Vec<u8>, name: &[u8], encoded_value: &[u8]) {
    const NEW_NAME_NOT_STORED: u8 = 0;
    block.push(NEW_NAME_NOT_STORED);
    put_integer(block, 0, name.len());
    block.extend_from_slice(name);
    block.extend_from_slice(encoded_value);
}

/// Writes an integer whose first byte has one leading bit besides (section 5.1).
pub fn put_integer(block: &mut Vec<u8>, leading_bit: u8, value: usize) {
    const FULL_PREFIX: u8 = 0x7F;
    let Some(mut rest) = value.checked_sub(FULL_PREFIX.into()) else {
        block.push(leading_bit | value as u8);
        return;
    };
    block.push(leading_bit | FULL_PREFIX);
    while rest >= 0x80 {
        block.push(0x80 | (rest & 0x7F) as u8);
        rest >>= 7;
    }
    block.push(rest as u8);
}

/// Reads an integer that begins in the low `prefix_bits` of the first byte (section 5.1).
fn take_integer(block: &mut &[u8], prefix_bits: u32) -> Result<usize, Malformed> {
    let full_prefix = (1 << prefix_bits) - 1;
    let mut value = usize::from(*block.split_off_first().ok_or(Malformed)?) & full_prefix;
    if value < full_prefix {
        return Ok(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = *block.split_off_first().ok_or(Malformed)?;
        value += usize::from(byte & 0x7F) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(Malformed)
}

/// A string in a block (section 5.2).
struct Text<'a> {
    /// With its length.
    encoded: &'a [u8],
    content: &'a [u8],
}

fn take_string<'a>(block: &mut &'a [u8]) -> Result<Text<'a>, Malformed> {
    let start = *block;
    let length = take_integer(block, 7)?;
    let content = block.split_off(..length).ok_or(Malformed)?;
    Ok(Text {
        encoded: &start[..start.len() - block.len()],
        content,
    })
}

impl<'a> Text<'a> {
    fn decode(&self) -> Result<Cow<'a, [u8]>, Malformed> {
        if self.encoded[0] & HUFFMAN == 0 {
            return Ok(Cow::Borrowed(self.content));
        }
        let mut decoded = Vec::with_capacity(2 * self.content.len());
        httlib_huffman::decode(self.content, &mut decoded, DecoderSpeed::OneBit)
            .map_err(|_| Malformed)?;
        Ok(Cow::Owned(decoded))
    }
}
