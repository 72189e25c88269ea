//! Key ranges, in etcd's notation.

use std::ops::Bound;

use bytes::Bytes;

/// The keys from `start` up to, but without, `end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The first key.
    pub start: Bytes,
    /// `None` for no upper bound.
    pub end: Option<Bytes>,
}

impl Span {
    /// Every key.
    pub const ALL: Span = Span {
        start: Bytes::new(),
        end: None,
    };

    /// An empty `range_end` means one key, and a zero byte means all keys from `key` on.
    #[must_use]
    pub fn new(key: &Bytes, range_end: &Bytes) -> Span {
        let end = match &range_end[..] {
            [] => Some(after(key)),
            [0] => None,
            _ => Some(range_end.clone()),
        };
        Span {
            start: key.clone(),
            end,
        }
    }

    /// One key.
    #[must_use]
    pub fn key(key: &Bytes) -> Span {
        Span::new(key, &Bytes::new())
    }

    /// The keys that begin with `name` and a slash.
    pub(crate) fn below(name: &[u8]) -> Span {
        Span {
            start: [name, b"/"].concat().into(),
            end: Some([name, b"0"].concat().into()),
        }
    }

    /// The second argument of [`Self::new`] for this span.
    #[must_use]
    pub fn range_end(&self) -> Bytes {
        if self.is_one_key() {
            Bytes::new()
        } else {
            self.end.clone().unwrap_or(Bytes::from_static(&[0]))
        }
    }

    pub(crate) fn is_one_key(&self) -> bool {
        self.end
            .as_ref()
            .is_some_and(|end| end.split_last() == Some((&0, &self.start[..])))
    }

    /// Whether no key can be in it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.start[..] <= *key && self.end.as_ref().is_none_or(|end| *key < end[..])
    }

    pub(crate) fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (
            Bound::Included(&self.start),
            self.end
                .as_deref()
                .map_or(Bound::Unbounded, Bound::Excluded),
        )
    }
}

/// The lowest key above `key`.
pub(crate) fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
