//! Checks pairs of requests with equal commands, whose entries do not identify their request.
//!
//! Both commands contain the number of the first request. A pair has at most one entry for each
//! request that has not failed, and no entry completes both.

use kontiki_raft::EntryId;

use super::{Outcome, Requests, Violation};

impl Requests {
    /// Declares the next two requests a pair. Returns the number of the first.
    pub(crate) fn begin_pair(&mut self) -> u64 {
        let first = self.next_number();
        self.pairs.insert(first, Vec::new());
        first
    }

    /// Returns the numbers and the committed entries of a request's pair, if it has one.
    fn pair_of(&self, number: u64) -> Option<([u64; 2], &[EntryId])> {
        let (&first, entries) = self.pairs.range(number.saturating_sub(1)..=number).next()?;
        Some(([first, first + 1], entries))
    }

    /// Assigns an entry of a pair to the request that it has completed.
    pub(super) fn claim(&mut self, number: u64, at: EntryId) -> Result<(), Violation> {
        let Some((pair, entries)) = self.pair_of(number) else { return Ok(()) };
        if pair.iter().any(|&it| self.get(it).is_some_and(|it| it.committed == Some(at))) {
            return Err(format!("entry {at} completed both of the equal requests {pair:?}"));
        }
        self.get_mut(number)?.committed = entries.contains(&at).then_some(at);
        Ok(())
    }

    pub(super) fn check_pair(&self, number: u64) -> Result<(), Violation> {
        let Some((pair, entries)) = self.pair_of(number) else { return Ok(()) };
        let outcomes = pair.map(|it| self.get(it).and_then(|it| it.outcome.as_ref()));
        let possible = outcomes
            .iter()
            .filter(|it| !matches!(it, Some((_, Outcome::Rejected(_) | Outcome::Superseded))));
        if possible.count() < entries.len() {
            return Err(format!(
                "the equal requests {pair:?} were committed too often: {entries:?}, {outcomes:?}"
            ));
        }
        Ok(())
    }
}
