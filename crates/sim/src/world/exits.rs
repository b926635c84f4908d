//! Evidence that a process has exited, which lets followers elect a leader at once.

use kontiki_raft::{Input, NodeId};

use super::{Checked, World, node::NodeEvent};
use crate::{Stream, report::trace::Note};

/// The maximum delays of the evidence, in nanoseconds. It may overtake the last messages of the
/// process, or arrive after a restart.
const DELAYS_MAX: [u64; 4] = [1_000_000, 20_000_000, 100_000_000, 1_000_000_000];

impl World {
    /// Reports a killed process to each peer that its machine can reach.
    pub(super) fn announce_exit(&mut self, id: NodeId) {
        if !self.has_failover {
            return;
        }
        let count = self.count(id);
        let mut draws = crate::Draws::new(self.dice, Stream::Exit, id.get() << 32 | count);
        let delay_max = *draws.pick(&DELAYS_MAX);
        for peer in self.node_ids() {
            if !self.network.is_cut(id, peer) {
                self.report_exit(peer, id, draws.below(delay_max));
            }
        }
    }

    /// Reports to `to` after `delay` nanoseconds that `peer` has exited, which may be false.
    pub(crate) fn report_exit(&mut self, to: NodeId, peer: NodeId, delay: u64) {
        if to != peer && self.is_up(to) {
            let incarnation = self.incarnation(to);
            self.schedule(self.now + delay, to, NodeEvent::PeerExited { incarnation, peer });
        }
    }

    pub(super) fn on_peer_exited(&mut self, id: NodeId, peer: NodeId) -> Checked {
        self.note(Note::Annotation(format!("{id} receives evidence that {peer} has exited")));
        let now = self.now;
        let process = self.process(id)?;
        process.node.handle(process.clock.at(now), Input::PeerExited { id: peer });
        Ok(())
    }

    /// Returns false for a node that acts like a release without fast failover.
    pub(crate) fn allows_fast_failover(&self, id: NodeId) -> bool {
        !self.has_failover || self.dice.chance(850_000, Stream::Exit, id.get(), 0)
    }
}
