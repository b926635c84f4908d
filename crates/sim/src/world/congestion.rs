//! Full link queues and slow disk reads.

use kontiki_raft::{Envelope, Input, NodeId};

use super::{Checked, World};
use crate::{
    kernel::Stream,
    report::trace::{Fate, Note, Summary},
    world::node::NodeEvent,
};

/// The maximum duration of a slow read, in nanoseconds. It allows a new leader to replace the
/// entries being read.
const SLOW_READ_MAX: u64 = 6_000_000_000;

impl World {
    /// Reports a full queue and returns the message to its sender, as the real transport does.
    pub(crate) fn reject_send(&mut self, id: NodeId, envelope: &Envelope) -> Checked {
        self.refused_messages += 1;
        self.messages += 1;
        let message = Summary::new(self.messages, id, envelope);
        self.note(Note::Sent { message, fate: Fate::Lost });
        let incarnation = self.incarnation(id);
        for event in [Input::PeerUnreachable { id: envelope.to }, Input::NotSent(envelope.clone())]
        {
            self.schedule(self.now, id, NodeEvent::Event { incarnation, event });
        }
        Ok(())
    }

    /// The latency of reading old entries: negligible, or seconds on a busy disk.
    pub(crate) fn stored_read_delay(&mut self, id: NodeId) -> u64 {
        let delay = self.small_delay(id, Stream::StoredRead);
        let count = self.node(id).other_count;
        if !self.dice.chance(self.setup.slow_reads, Stream::StoredRead, !id.get(), count) {
            return delay;
        }
        self.slow_reads += 1;
        self.dice.below(SLOW_READ_MAX, Stream::StoredRead, !id.get(), !count)
    }
}
