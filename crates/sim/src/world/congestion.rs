//! What links and disks do to a node without anybody's doing.

use kontiki::Event;
use kontiki_raft::{Envelope, NodeId};

use super::{Checked, World};
use crate::{
    report::trace::{Fate, Note, Summary},
    world::{node::Happening, rng::Stream},
};

/// A slow read of old entries takes up to so many nanoseconds: long enough for an election, and
/// for another leader to replace what is being read.
const SLOW_READ_MAX: u64 = 6_000_000_000;

impl World {
    /// Too much waits for the link. As the real transport does, it says so, and gives the message
    /// back.
    pub(crate) fn refuse_to_send(&mut self, id: NodeId, envelope: &Envelope) -> Checked {
        self.refused_messages += 1;
        self.messages += 1;
        let message = Summary::new(self.messages, id, envelope);
        self.note(Note::Sent { message, fate: Fate::Lost });
        let life = self.life(id);
        for event in [Event::PeerUnreachable { id: envelope.to }, Event::NotSent(envelope.clone())]
        {
            self.schedule(self.now, id, Happening::Event { life, event });
        }
        Ok(())
    }

    /// How long the log takes to read old entries: hardly any time, or seconds, where others read
    /// the same disk.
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
