//! Groups changes into transactions. The changes of one source revision stay together if they fit
//! in a request, so readers of the destination see only states that the source had. Keys that the
//! source created at different revisions never share a transaction.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::writer::Change;

/// Well below the request size limit, which leaves room for one large value.
pub(crate) const BYTES_MAX: usize = 512 << 10;

/// The default number of operations per transaction, equal to the servers' default limit.
pub(crate) const OPS_MAX: usize = 128;

pub(super) struct Batch {
    ops_max: usize,
    changes: Vec<Change>,
    keys: BTreeSet<Bytes>,
    bytes: usize,
    /// The revision of the last change, and how many changes are of earlier ones.
    revision: i64,
    complete: usize,
}

impl Batch {
    pub(super) fn new(ops_max: usize) -> Self {
        let (changes, keys) = (Vec::new(), BTreeSet::new());
        Self { ops_max, changes, keys, bytes: 0, revision: 0, complete: 0 }
    }

    /// Adds a change made at `revision`. If it does not fit, returns the changes to write first.
    pub(super) fn add(&mut self, change: Change, revision: i64) -> Option<Vec<Change>> {
        if revision != self.revision {
            (self.revision, self.complete) = (revision, self.changes.len());
        }
        let is_full = self.ops_max <= self.changes.len()
            || BYTES_MAX < self.bytes + change.size()
            || self.keys.contains(&change.key)
            || self.changes.iter().any(|earlier| would_tie(earlier, &change));
        let full = (is_full && !self.changes.is_empty()).then(|| self.take_complete(&change));
        self.bytes += change.size();
        self.keys.insert(change.key.clone());
        self.changes.push(change);
        full
    }

    /// The changes of earlier revisions. All, if there are none, or if `next` still would not fit.
    fn take_complete(&mut self, next: &Change) -> Vec<Change> {
        let rest = self.changes.get(self.complete..).unwrap_or_default();
        let rest_bytes = rest.iter().map(Change::size).sum::<usize>() + next.size();
        let is_again = rest.iter().any(|change| change.key == next.key || would_tie(change, next));
        if self.complete == 0 || self.ops_max <= rest.len() || BYTES_MAX < rest_bytes || is_again {
            return self.take();
        }
        let rest = self.changes.split_off(self.complete);
        let complete = std::mem::replace(&mut self.changes, rest);
        self.complete = 0;
        self.keys = self.changes.iter().map(|change| change.key.clone()).collect();
        self.bytes = self.changes.iter().map(Change::size).sum();
        complete
    }

    /// Removes and returns all changes.
    pub(super) fn take(&mut self) -> Vec<Change> {
        self.keys.clear();
        (self.bytes, self.complete) = (0, 0);
        std::mem::take(&mut self.changes)
    }
}

/// Whether one transaction would give equal create revisions to keys that have different ones.
fn would_tie(a: &Change, b: &Change) -> bool {
    a.created != 0 && b.created != 0 && a.created != b.created
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str) -> Change {
        Change { key: key.to_owned().into(), put: Some((Bytes::new(), 0)), created: 0 }
    }

    fn keys(changes: Option<Vec<Change>>) -> String {
        let changes = changes.unwrap_or_default();
        changes.iter().map(|change| String::from_utf8_lossy(&change.key)).collect()
    }

    #[test]
    fn a_revision_is_not_split_if_it_fits() {
        let mut batch = Batch::new(3);
        for (key, revision) in [("a", 1), ("b", 2), ("c", 2)] {
            assert!(batch.add(put(key), revision).is_none());
        }
        assert_eq!(keys(batch.add(put("d"), 2)), "a");
        assert_eq!(keys(batch.add(put("e"), 2)), "bcd", "four never fit");
        assert_eq!(keys(Some(batch.take())), "e");
    }

    #[test]
    fn creations_at_different_revisions_are_not_merged() {
        let mut batch = Batch::new(128);
        let create = |key, created| Change { created, ..put(key) };
        for (change, revision) in
            [(create("a", 1), 1), (create("b", 1), 1), (put("c"), 2), (put("d"), 3)]
        {
            assert!(batch.add(change, revision).is_none());
        }
        assert_eq!(keys(batch.add(create("e", 3), 3)), "abc");
        assert_eq!(keys(Some(batch.take())), "de");
    }

    #[test]
    fn a_batch_ends_at_a_repeated_key_or_the_size_limit() {
        let mut batch = Batch::new(128);
        assert!(batch.add(put("a"), 1).is_none());
        assert!(batch.add(put("b"), 2).is_none());
        assert_eq!(keys(batch.add(put("a"), 3)), "ab");
        assert_eq!(keys(batch.add(put("a"), 3)), "a");
        let large =
            Change { key: Bytes::from("c"), put: Some((vec![0; BYTES_MAX].into(), 0)), created: 0 };
        assert_eq!(keys(batch.add(large, 4)), "a");
        assert_eq!(keys(batch.add(put("d"), 5)), "c");
    }
}
