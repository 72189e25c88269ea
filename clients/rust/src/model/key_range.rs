//! Converts Rust's ranges to the protocol's half-open range, in which an empty `end` means "no
//! upper bound".

use std::ops::{self, Bound, RangeBounds};

use bytes::Bytes;
use calamus_proto::v1::Range;

/// The longest key. Nodes reject longer bounds too.
const MAX_KEY_BYTES: usize = 2048;

/// Constructors of the wire form of [`crate::KeyRange`].
pub mod range {
    use bytes::Bytes;
    use calamus_proto::v1::Range;

    /// All keys.
    pub fn all() -> Range {
        Range::default()
    }

    /// Keys k with `start <= k < end`; an empty `end` means no upper bound.
    pub fn between(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Range {
        Range {
            start: start.into(),
            end: end.into(),
            prefix: Bytes::new(),
        }
    }

    /// Keys that begin with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Range {
        Range {
            prefix: prefix.into(),
            ..Range::default()
        }
    }
}

/// A range of keys in byte order. Calls accept any range of strings or byte strings in its place:
/// `..`, `"a".."c"`, `first..=last`. A range that ends before it starts is empty.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyRange(pub(crate) Range);

impl KeyRange {
    /// The keys that start with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> KeyRange {
        KeyRange(range::prefix(copy(prefix)))
    }

    /// The keys within any [`RangeBounds`].
    pub fn new<K: AsRef<[u8]>>(bounds: impl RangeBounds<K>) -> KeyRange {
        // `None` means "after the last possible key": as the start it gives an empty range, as the
        // end an open one.
        let start = match bounds.start_bound() {
            Bound::Included(key) => Some(copy(key)),
            Bound::Excluded(key) => successor(key.as_ref()),
            Bound::Unbounded => Some(Bytes::new()),
        };
        let end = match bounds.end_bound() {
            Bound::Included(key) => successor(key.as_ref()),
            Bound::Excluded(key) => Some(copy(key)),
            Bound::Unbounded => None,
        };
        KeyRange(match (start, end) {
            (Some(start), None) => range::between(start, ""),
            (Some(start), Some(end)) if start < end => range::between(start, end),
            // An empty range needs a non-empty `end`. Otherwise `..""` would select every key.
            _ => range::between("\0", "\0"),
        })
    }

    /// Whether the range includes `key`.
    pub fn contains(&self, key: impl AsRef<[u8]>) -> bool {
        let Range { start, end, prefix } = &self.0;
        let key = key.as_ref();
        let is_before_end = end.is_empty() || key < &end[..];
        key.starts_with(prefix) && key >= &start[..] && is_before_end
    }
}

#[doc(hidden)]
impl From<Range> for KeyRange {
    fn from(range: Range) -> KeyRange {
        KeyRange(range)
    }
}

impl From<ops::RangeFull> for KeyRange {
    fn from(_: ops::RangeFull) -> KeyRange {
        KeyRange(range::all())
    }
}

// With `impl RangeBounds<K>` as the argument type, callers would have to spell out `K` for `..` and
// for `&a..&b`.
macro_rules! from_bounds {
    ($($bounds:ty),*) => {$(
        impl<K: AsRef<[u8]>> From<$bounds> for KeyRange {
            fn from(bounds: $bounds) -> KeyRange {
                KeyRange::new::<K>(bounds)
            }
        }
    )*};
}
from_bounds!(ops::Range<K>, ops::RangeFrom<K>, ops::RangeTo<K>);
from_bounds!(
    ops::RangeInclusive<K>,
    ops::RangeToInclusive<K>,
    (Bound<K>, Bound<K>)
);

/// The smallest possible key after `key`, if there is one.
fn successor(key: &[u8]) -> Option<Bytes> {
    if key.len() < MAX_KEY_BYTES {
        return Some([key, &[0]].concat().into());
    }
    // The key cannot grow, so increment its last byte that is below 0xff.
    let last = key[..MAX_KEY_BYTES]
        .iter()
        .rposition(|byte| *byte != 0xff)?;
    Some([&key[..last], &[key[last] + 1]].concat().into())
}

pub(crate) fn copy(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
