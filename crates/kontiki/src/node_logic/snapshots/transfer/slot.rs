//! Limits a node to one incoming snapshot transfer at a time.

use kontiki_raft::{NodeId, Term};

use super::Refusal;

/// The slot for a node's single incoming transfer.
#[derive(Debug, Default)]
pub struct ReceiveSlot {
    current: Option<SlotEntry>,
    next_serial: u64,
}

/// Identifies a transfer that holds or has held the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotEntry {
    serial: u64,
    from: NodeId,
    term: Term,
}

impl ReceiveSlot {
    /// Acquires the slot for a transfer from the leader of `term`. This preempts a transfer from an
    /// older leader or from the same sender, which the caller must then cancel.
    ///
    /// # Errors
    ///
    /// Fails if the current transfer takes precedence.
    pub fn enter(&mut self, from: NodeId, term: Term) -> Result<SlotEntry, Refusal> {
        match &self.current {
            Some(other) if term < other.term => return Err(Refusal::Stale),
            Some(other) if term == other.term && from != other.from => return Err(Refusal::Busy),
            _ => {}
        }
        let entry = SlotEntry { serial: self.next_serial, from, term };
        self.next_serial += 1;
        self.current = Some(entry);
        Ok(entry)
    }

    /// Releases the slot, unless another transfer has taken it over.
    pub fn leave(&mut self, entry: SlotEntry) {
        self.current = self.current.filter(|current| *current != entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_leader_preempts_the_slot() {
        let mut slot = ReceiveSlot::default();
        let (n1, n2) = (NodeId(1), NodeId(2));
        let first = slot.enter(n1, Term(3)).unwrap();
        assert_eq!(slot.enter(n2, Term(2)), Err(Refusal::Stale));
        assert_eq!(slot.enter(n2, Term(3)), Err(Refusal::Busy));

        let again = slot.enter(n1, Term(3)).unwrap();
        assert_ne!(first, again);
        slot.leave(first); // it was replaced
        assert_eq!(slot.enter(n2, Term(3)), Err(Refusal::Busy));
        let newer = slot.enter(n2, Term(4)).unwrap();
        slot.leave(newer);
        slot.enter(n1, Term(1)).unwrap();
    }
}
