//! Lets etcd's Go client 3.4 connect, which sends a whole URL as the `:authority` of its maintenance calls.
//!
//! Go's server accepts `http://host:port` there, and the crate `h2` resets the stream. So the first request of a connection
//! has its `://` replaced by `x--`, before `h2` reads it. Both have the same length, also in HPACK's Huffman code (RFC 7541,
//! appendix B), so no frame and no table changes its size. Later requests refer to the mended entry of the table.
//! gRPC makes no use of the authority.

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;
/// The flags PADDED and PRIORITY, which that client never sets.
const SHIFTING_FLAGS: u8 = 0x28;
/// `:authority` in the static table.
const AUTHORITY: usize = 1;

/// Huffman codes, with their lengths in bits.
const HTTP: (u64, u32) = (0x274A6B, 22);
const HTTPS: (u64, u32) = (HTTP.0 << 5 | 0x08, 27);
const SEPARATOR: u64 = 0x5C << 12 | 0x18 << 6 | 0x18;
const REPLACEMENT: u64 = 0x79 << 12 | 0x16 << 6 | 0x16;
const SEPARATOR_BITS: u32 = 19;

/// How far a connection has come. It gives up if a read ends within the first request's headers.
#[derive(Default)]
pub enum Mender {
    #[default]
    AtStart,
    /// The next frame begins after so many bytes.
    Before(usize),
    Done,
}

impl Mender {
    /// Takes the bytes of each read, in order.
    pub fn mend(&mut self, bytes: &mut [u8]) {
        let mut at = match *self {
            Mender::AtStart if PREFACE.starts_with(&bytes[..bytes.len().min(PREFACE.len())]) => PREFACE.len(),
            Mender::Before(at) => at,
            _ => return *self = Mender::Done,
        };
        while let Some(&[high, middle, low, kind, flags, ..]) = bytes.get(at..at + FRAME_HEADER_BYTES) {
            let start = at + FRAME_HEADER_BYTES;
            at = start + u32::from_be_bytes([0, high, middle, low]) as usize;
            if kind == HEADERS {
                bytes.get_mut(start..at).filter(|_| flags & SHIFTING_FLAGS == 0).and_then(mend_block);
                return *self = Mender::Done;
            }
        }
        *self = at.checked_sub(bytes.len()).map_or(Mender::Done, Mender::Before);
    }
}

/// Looks through the leading fields. It stops at the first with a literal name or a long value, which follow the authority.
fn mend_block(mut block: &mut [u8]) -> Option<()> {
    loop {
        let (&mut first, rest) = block.split_first_mut()?;
        let name = match first {
            // An indexed field, or a short update of the table's size.
            0x80..=0xFE | 0x20..=0x3E => {
                block = rest;
                continue;
            }
            0x41..=0x7E => first & 0x3F,
            0x01..=0x0E | 0x11..=0x1E => first & 0x0F,
            _ => return None,
        };
        let (&mut length, rest) = rest.split_first_mut().filter(|(length, _)| **length & 0x7F != 0x7F)?;
        let (value, rest) = rest.split_at_mut_checked(usize::from(length & 0x7F))?;
        match (usize::from(name), length & 0x80 != 0) {
            (AUTHORITY, true) => return mend_coded(value),
            (AUTHORITY, false) => return mend_plain(value),
            _ => block = rest,
        }
    }
}

fn mend_plain(value: &mut [u8]) -> Option<()> {
    let end = [&b"http://"[..], b"https://"].into_iter().find(|scheme| value.starts_with(scheme))?.len();
    value[end - 3..end].copy_from_slice(b"x--");
    Some(())
}

fn mend_coded(value: &mut [u8]) -> Option<()> {
    let start = value.first_chunk_mut::<8>()?;
    let (bits, after) = (u64::from_be_bytes(*start), |scheme_bits| 64 - scheme_bits - SEPARATOR_BITS);
    let begins = |(code, length): &(u64, u32)| bits >> after(*length) == code << SEPARATOR_BITS | SEPARATOR;
    let (_, length) = [HTTP, HTTPS].into_iter().find(begins)?;
    *start = (bits ^ (SEPARATOR ^ REPLACEMENT) << after(length)).to_be_bytes();
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A connection's start: settings, then a request with `:method`, `:scheme`, a short `:path` and this authority.
    fn connection(authority: &[u8], is_coded: bool) -> Vec<u8> {
        let block =
            [&[0x83, 0x86, 0x44, 1, b'/', 0x41, authority.len() as u8 | u8::from(is_coded) << 7], authority].concat();
        [PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0], &[0, 0, block.len() as u8, HEADERS, 4, 0, 0, 0, 1], &block].concat()
    }

    fn mended(mut bytes: Vec<u8>, first_read: usize) -> Vec<u8> {
        let (mut mender, (first, second)) = (Mender::default(), bytes.split_at_mut(first_read));
        mender.mend(first);
        mender.mend(second);
        bytes
    }

    #[test]
    fn only_a_scheme_in_the_authority_changes() {
        // `https://www.example.com` from RFC 7541, C.6.1, and `httpsx--www.example.com`.
        let coded = hex::decode("9d29ad171863c78f0b97c8e9ae82ae43d3").unwrap();
        let expected = hex::decode("9d29ad1e565bc78f0b97c8e9ae82ae43d3").unwrap();
        for first_read in [1, PREFACE.len(), PREFACE.len() + FRAME_HEADER_BYTES] {
            assert_eq!(mended(connection(&coded, true), first_read), connection(&expected, true));
            assert_eq!(mended(connection(b"http://a:1", false), first_read), connection(b"httpx--a:1", false));
            assert_eq!(mended(connection(b"httpd:1", false), first_read), connection(b"httpd:1", false));
        }
    }

    #[test]
    fn no_bytes_make_it_panic() {
        let whole = connection(b"http://a:1", false);
        for (place, byte) in (0..whole.len()).flat_map(|place| (0..=255).map(move |byte| (place, byte))) {
            let mut bytes = whole.clone();
            bytes[place] = byte;
            let changed = bytes.iter().zip(mended(bytes.clone(), place / 2)).filter(|(old, new)| *old != new).count();
            assert!(changed <= 4, "byte {place} as {byte}");
        }
    }
}
