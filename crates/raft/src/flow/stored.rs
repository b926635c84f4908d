//! Uncached entries, which the driver reads from the log for a follower (§5.3).
//!
//! One read per follower runs at a time, which keeps the entries in order. The next starts as soon as
//! the driver reports what it has sent, while a window of such messages is in flight.

use std::time::Duration;

use crate::{
    Body, Entry, Envelope, NodeId, RaftCore, Session, Unavailable, consensus::node::Node,
    consensus::replicate::Leading,
};

/// Limits the stored entries in flight to about what the link holds.
///
/// The log can be read much faster than most links deliver, and a long queue would only use memory and
/// delay other traffic. The window therefore starts at the bandwidth that one message has shown, and
/// doubles with each round trip, until messages take longer than they do on an idle link.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StoredWindow {
    /// Another read may start while at most this many bytes are in flight.
    bytes: usize,
    /// The time from a read to the reply that reports its arrival, without queueing.
    idle_time: Option<Duration>,
}

/// One measurement opens the window to at most this many messages, because it may be far too high.
const FIRST_MESSAGES_MAX: u128 = 8;

impl StoredWindow {
    pub(crate) fn admits(self, in_flight: usize) -> bool {
        in_flight <= self.bytes
    }

    /// Adjusts the window to a message that has arrived. `was_alone` means that no other was ahead of it.
    pub(crate) fn on_arrived(&mut self, bytes: usize, took: Duration, was_alone: bool) {
        let idle_time = self.idle_time.filter(|_| !was_alone).map_or(took, |it| it.min(took));
        self.idle_time = Some(idle_time);
        if took <= idle_time * 3 / 2 {
            self.bytes = self.bytes.saturating_add(bytes);
        } else if idle_time * 2 < took {
            self.bytes = self.bytes.saturating_sub(bytes / 2);
        }
    }

    /// Opens the window to what a link holds on which a lone message took `took`.
    pub(crate) fn fit_to_link(&mut self, bytes: usize, took: Duration, round_trip: Duration) {
        let sending_time = took.saturating_sub(round_trip).as_nanos().max(1);
        let messages = (round_trip.as_nanos() / sending_time).min(FIRST_MESSAGES_MAX);
        self.bytes = self.bytes.max(bytes.saturating_mul(usize::try_from(messages).unwrap_or(0)));
    }

    /// Keeps a window that something else limits from growing without bound.
    pub(crate) fn limit(&mut self, bytes_max: usize) {
        self.bytes = self.bytes.min(bytes_max);
    }
}

impl RaftCore {
    /// Reports the completed message of an [`Outbound::SendStored`](crate::Outbound::SendStored) that
    /// is being sent. Then call [`poll`](Self::poll).
    ///
    /// This is optional. Without it, a follower receives only one such message per round trip.
    pub fn note_stored_sent(&mut self, envelope: &Envelope) {
        let Body::AppendEntries(append) = &envelope.message.body else { return };
        let Some(last) = append.entries.last().map(|entry| entry.id) else { return };
        self.lead(|leading, node| {
            if let Some(progress) = leading.progress.get_mut(&envelope.to)
                && envelope.message.term == node.term
                && last.index <= node.log.last().index
            {
                let bytes = append.entries.iter().map(Entry::byte_len).sum();
                progress.on_stored_read(last.index, bytes, append.round);
            }
        });
    }
}

impl Leading {
    /// Handles a failed read of entries for a follower. The read is retried after the follower
    /// acknowledges a later heartbeat, to avoid a busy loop.
    pub(crate) fn on_entries_unavailable(
        &mut self,
        node: &mut Node,
        to: NodeId,
        session: Session,
        why: Unavailable,
    ) {
        if let Some(progress) = self.progress.get_mut(&to)
            && progress.session == session
        {
            progress.on_not_sent(self.round);
        }
        match why {
            Unavailable::Retry => {}
            Unavailable::Damaged => self.try_transfer_leadership(node),
        }
    }
}
