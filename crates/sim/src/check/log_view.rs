//! A log reduced to the term of each entry.
//!
//! The checker keeps two views per node: the submitted log and the durable one. By Log Matching
//! (§5.3), which is checked separately, an index and term identify the entire prefix.

use kontiki_raft::{EntryId, Index, Recovered, Term};

/// The terms of the entries of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogView {
    /// The entry before the first.
    start: EntryId,
    terms: Vec<Term>,
}

/// The entries that a write adds to a log, replacing any at the same indexes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Delta {
    /// If set, the log is first reset to start after this entry.
    pub(crate) reset_to: Option<EntryId>,
    pub(crate) first: Index,
    pub(crate) terms: Vec<Term>,
}

impl LogView {
    pub(crate) const fn new() -> Self {
        Self { start: EntryId::ZERO, terms: Vec::new() }
    }

    pub(crate) fn of(recovered: &Recovered) -> Self {
        let mut view = Self { start: recovered.log_start, terms: Vec::new() };
        let mut runs = recovered.term_runs.iter().peekable();
        let mut term = recovered.log_start.term;
        let mut index = recovered.log_start.index;
        while index < recovered.last.index {
            index = index.next();
            while let Some(run) = runs.next_if(|run| run.index <= index) {
                term = run.term;
            }
            view.terms.push(term);
        }
        view
    }

    pub(crate) fn start(&self) -> EntryId {
        self.start
    }

    pub(crate) fn last(&self) -> EntryId {
        let count = u64::try_from(self.terms.len()).unwrap_or(u64::MAX);
        let term = self.terms.last().copied().unwrap_or(self.start.term);
        EntryId { index: Index(self.start.index.get() + count), term }
    }

    /// The term of the entry at `index`, if the log holds it or starts right after it.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.start.index {
            return Some(self.start.term);
        }
        self.position(index).and_then(|at| self.terms.get(at)).copied()
    }

    pub(crate) fn holds(&self, id: EntryId) -> bool {
        self.term_at(id.index) == Some(id.term)
    }

    /// Writes entries, truncating the log at the first of them.
    ///
    /// # Errors
    ///
    /// Returns an error if the entries leave a gap or precede the start of the log.
    pub(crate) fn write(&mut self, delta: &Delta) -> Result<(), String> {
        if let Some(last) = delta.reset_to {
            self.reset(last);
        }
        if delta.terms.is_empty() {
            return Ok(());
        }
        let first = delta.first;
        let (start, last) = (self.start, self.last());
        let at = self.position(first).filter(|&at| at <= self.terms.len()).ok_or_else(|| {
            format!("write at index {first} is outside the log range ({start}, {last}]")
        })?;
        self.terms.truncate(at);
        self.terms.extend_from_slice(&delta.terms);
        Ok(())
    }

    /// Discards the entire log, which restarts after `last`.
    pub(crate) fn reset(&mut self, last: EntryId) {
        *self = Self { start: last, terms: Vec::new() };
    }

    /// Whether the log contains this committed entry, or starts after it.
    pub(crate) fn covers(&self, id: EntryId) -> bool {
        id.index < self.start.index || self.holds(id)
    }

    /// Purges all entries up to `upto`.
    pub(crate) fn purge(&mut self, upto: EntryId) {
        if let Some(at) = self.position(upto.index)
            && at < self.terms.len()
        {
            self.terms.drain(..=at);
            self.start = upto;
        }
    }

    /// The position of `index` in `terms`, which may be past the end.
    fn position(&self, index: Index) -> Option<usize> {
        let offset = index.get().checked_sub(self.start.index.get())?.checked_sub(1)?;
        usize::try_from(offset).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delta(first: u64, terms: &[u64]) -> Delta {
        Delta {
            reset_to: None,
            first: Index(first),
            terms: terms.iter().copied().map(Term).collect(),
        }
    }

    #[test]
    fn a_write_truncates_later_entries_and_leaves_no_gap() {
        let mut view = LogView::new();
        view.write(&delta(1, &[1, 1, 1])).unwrap();
        view.write(&delta(2, &[2])).unwrap();
        assert_eq!(view.last(), EntryId::new(2, 2));
        assert!(view.holds(EntryId::new(1, 1)) && !view.holds(EntryId::new(2, 1)));
        assert!(view.write(&delta(4, &[2])).is_err());
        view.purge(EntryId::new(1, 1));
        assert_eq!(view.term_at(Index(1)), Some(Term(1)));
        assert!(view.write(&delta(1, &[3])).is_err());
        view.write(&delta(2, &[3])).unwrap();
        assert_eq!((view.start(), view.last()), (EntryId::new(1, 1), EntryId::new(2, 3)));
    }

    #[test]
    fn a_recovered_log_is_read_from_its_term_runs() {
        let recovered = Recovered {
            log_start: EntryId::new(2, 1),
            term_runs: vec![EntryId::new(3, 1), EntryId::new(5, 4)],
            last: EntryId::new(6, 4),
            ..Recovered::default()
        };
        let view = LogView::of(&recovered);
        let terms: Vec<_> = (2..=7).map(|index| view.term_at(Index(index))).collect();
        let expected = [1, 1, 1, 4, 4].map(|term| Some(Term(term)));
        assert_eq!(terms[..5], expected);
        assert_eq!((terms[5], view.last()), (None, EntryId::new(6, 4)));
    }
}
