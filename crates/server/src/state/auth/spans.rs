//! Key sets represented as disjoint ranges.

use bytes::Bytes;

/// A half-open key range. An end of `None` is unbounded.
type Span = (Bytes, Option<Bytes>);

/// Sorted ranges that are neither overlapping nor adjacent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Spans(Vec<Span>);

/// Converts etcd's key and range end to a span. Returns `None` for an empty range.
pub(crate) fn span(key: &Bytes, range_end: &Bytes) -> Option<Span> {
    match &range_end[..] {
        [] => Some((key.clone(), Some([&key[..], &[0]].concat().into()))),
        [0] => Some((key.clone(), None)),
        end => (key[..] < *end).then(|| (key.clone(), Some(range_end.clone()))),
    }
}

fn is_before(end: Option<&Bytes>, other: Option<&Bytes>) -> bool {
    match (end, other) {
        (Some(end), Some(other)) => end < other,
        (Some(_), None) => true,
        (None, _) => false,
    }
}

impl Spans {
    /// The union of ranges, each given as a key and a range end.
    pub(crate) fn new<'a>(ranges: impl Iterator<Item = (&'a Bytes, &'a Bytes)>) -> Self {
        let mut spans: Vec<Span> = ranges.filter_map(|(key, end)| span(key, end)).collect();
        spans.sort();
        let mut merged: Vec<Span> = Vec::new();
        for (start, end) in spans {
            match merged.last_mut() {
                Some((_, last)) if last.as_ref().is_none_or(|last| start <= *last) => {
                    if is_before(last.as_ref(), end.as_ref()) {
                        *last = end;
                    }
                }
                _ => merged.push((start, end)),
            }
        }
        Self(merged)
    }

    /// Whether the set contains the entire range.
    pub(crate) fn cover(&self, key: &Bytes, range_end: &Bytes) -> bool {
        let Some((start, end)) = span(key, range_end) else { return false };
        let holds =
            |(first, last): &Span| *first <= start && !is_before(last.as_ref(), end.as_ref());
        self.0.iter().any(holds)
    }

    /// Whether every key of a set is covered. `next` returns the set's first key at or after a position,
    /// and is called once per span at most, however large the set is.
    pub(crate) fn cover_set(&self, next: impl Fn(Bytes) -> Option<Bytes>) -> bool {
        let mut unchecked = next(Bytes::new());
        for (start, end) in &self.0 {
            let Some(key) = unchecked.as_ref().filter(|key| start <= *key) else { break };
            if is_before(Some(key), end.as_ref()) {
                unchecked = end.clone().and_then(&next);
            }
        }
        unchecked.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let mut ranges = [("m", "p"), ("a", "c"), ("c", "f"), ("x", ""), ("b", "d")]
            .map(|(key, end)| (bytes(key), bytes(end)))
            .to_vec();
        let spans = Spans::new(ranges.iter().map(|(key, end)| (key, end)));
        let covers = |key, end| spans.cover(&bytes(key), &bytes(end));
        assert!(covers("a", "f") && covers("a", "") && covers("e", "f") && covers("x", ""));
        for (key, end) in [("a", "g"), ("f", ""), ("f", "m"), ("a", "\0"), ("x", "z"), ("c", "a")] {
            assert!(!covers(key, end), "{key:?} {end:?}");
        }
        assert_eq!(spans.0.len(), 3);
        ranges.push((bytes("d"), bytes("\0")));
        let spans = Spans::new(ranges.iter().map(|(key, end)| (key, end)));
        assert!(spans.cover(&bytes("a"), &bytes("\0")) && spans.0.len() == 1);
        assert!(!spans.cover(&bytes("\0"), &bytes("\0")));
    }
}
