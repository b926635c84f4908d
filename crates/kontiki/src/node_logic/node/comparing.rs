//! Schedules the comparison of state hashes.

use super::{Node, NodeAction};
use std::time::Duration;

use kontiki_raft::{NodeId, Timestamp};

use crate::node_logic::{AppliedHash, ApplyJob, Comparison, Finding};

use crate::{Fault, StateMachine};

/// The interval between state hash comparisons.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Comparing {
    /// Detects divergence from the other members.
    comparison: Comparison,
    /// The time of the next state hash comparison.
    compare_at: Timestamp,
}

impl Comparing {
    pub(super) fn new(id: NodeId) -> Self {
        Self { comparison: Comparison::new(id), compare_at: Timestamp(0) }
    }
}

impl<S: StateMachine, W> Node<S, W> {
    /// Returns the divergence detector.
    pub fn comparison(&self) -> &Comparison {
        &self.comparing.comparison
    }

    /// Handles state hashes from a member.
    pub fn on_hashes(&mut self, from: NodeId, hashes: Vec<AppliedHash>) {
        if !self.core.is_witness() {
            self.comparing.comparison.hear(from, hashes);
        }
    }

    /// Runs the state hash comparison if it is due.
    pub(super) fn maybe_compare(&mut self, now: Timestamp) {
        // A quiescent node has no timer. It hashes its final state, and compares on each report.
        let is_due = match self.core.is_quiescent() {
            true => self.comparing.comparison.rest_at(self.applying.applied_index()),
            false => self.comparing.compare_at <= now,
        };
        if !is_due || self.core.is_witness() {
            return;
        }
        self.comparing.compare_at = now + COMPARE_INTERVAL;
        let membership = self.core.status().membership;
        for finding in self.comparing.comparison.turn(self.applying.applied_index(), membership) {
            match finding {
                Finding::Hash => self.actions.push(NodeAction::Apply(ApplyJob::Hash)),
                Finding::Tell(hashes) => self.actions.push(NodeAction::TellHashes(hashes)),
                Finding::Diverged(at) => self.fail(Fault::Diverged { at }),
            }
        }
    }
}
