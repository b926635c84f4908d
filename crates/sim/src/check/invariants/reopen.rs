//! Checks a recovered log whose writer was not observed.

use kontiki_raft::{HardState, NodeId, Recovered};

use super::{InvariantChecker, Violation};

impl InvariantChecker {
    /// Like [`on_restart`](Self::on_restart), but any prefix of the unacknowledged writes may be
    /// durable, followed by the terms and votes of later ones.
    pub(crate) fn on_reopen(&mut self, id: NodeId, recovered: &Recovered) -> Result<(), Violation> {
        let (mut history, mut first_error) = (self.history(id).clone(), None);
        loop {
            let mut restarted = history.clone();
            restarted.tried = restarted.hard_states_of(restarted.waiting.len());
            restarted.waiting.clear();
            match restarted.restart(recovered) {
                Ok(_) => {
                    // A corrupt log matches without the unacknowledged write that holds this vote.
                    if let HardState { term, voted_for: Some(vote), .. } = recovered.hard_state {
                        restarted.votes.entry(term).or_insert(vote);
                    }
                    *self.history_mut(id) = restarted;
                    return Ok(());
                }
                Err(error) => match history.waiting.pop_front() {
                    Some(write) => {
                        first_error.get_or_insert(error);
                        history.acknowledge(&write)?;
                    }
                    None => return Err(first_error.unwrap_or(error)),
                },
            }
        }
    }
}
