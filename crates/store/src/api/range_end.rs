//! etcd's key ranges, which are given as a key and a range end.

use std::ops::Bound;

/// The bounds of keys in an ordered map.
pub(crate) type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// The set of keys that a `key` and a `range_end` select.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Span<'a> {
    /// No range end: the key itself.
    One(&'a [u8]),
    /// A nonempty half-open range.
    Until(&'a [u8], &'a [u8]),
    /// The range end is one zero byte: every key from this one on.
    From(&'a [u8]),
    /// The range end is at or before the key.
    Empty,
}

impl<'a> Span<'a> {
    pub(crate) fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        match range_end {
            [] => Self::One(key),
            [0] => Self::From(key),
            end if key < end => Self::Until(key, end),
            _ => Self::Empty,
        }
    }

    /// Returns the bounds for an ordered map, or `None` for the empty span, because
    /// `BTreeMap::range` panics on inverted bounds.
    pub(crate) fn bounds(self) -> Option<Bounds<'a>> {
        match self {
            Self::One(key) => Some((Bound::Included(key), Bound::Included(key))),
            Self::Until(key, end) => Some((Bound::Included(key), Bound::Excluded(end))),
            Self::From(key) => Some((Bound::Included(key), Bound::Unbounded)),
            Self::Empty => None,
        }
    }

    /// Returns whether the spans have a key in common.
    pub(crate) fn overlaps(self, other: Span<'_>) -> bool {
        let contains_start = |outer: Span<'_>, inner: Span<'_>| match inner {
            Span::One(first) | Span::Until(first, _) | Span::From(first) => outer.contains(first),
            Span::Empty => false,
        };
        contains_start(self, other) || contains_start(other, self)
    }

    /// Returns whether the span contains `key`.
    pub(crate) fn contains(self, key: &[u8]) -> bool {
        match self {
            Self::One(only) => key == only,
            Self::Until(first, end) => first <= key && key < end,
            Self::From(first) => first <= key,
            Self::Empty => false,
        }
    }
}
