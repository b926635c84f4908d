//! What a leader knows about each follower, and when it sends.

mod followers;
mod link;
pub(crate) mod progress;
mod quiescence;
mod sending;
mod stored;

use crate::{
    Body, Entry, Envelope, NodeId, RaftCore, Session, Unavailable,
    leadership::placement::LeaderFault,
};

impl RaftCore {
    /// Reports the completed message of an [`Outbound::SendStored`](crate::Outbound::SendStored) that
    /// is being sent. Then call [`poll`](Self::poll).
    ///
    /// This is optional. Without it, a follower receives only one such message per round trip.
    pub fn note_stored_sent(&mut self, envelope: &Envelope) {
        let Body::AppendEntries(append) = &envelope.message.body else { return };
        let Some(last) = append.entries.last().map(|entry| entry.id) else { return };
        self.lead(|leading, node| {
            if let Some(progress) = leading.replication.progress.get_mut(&envelope.to)
                && envelope.message.term == node.term()
                && last.index <= node.log.last().index
            {
                let bytes = append.entries.iter().map(Entry::byte_len).sum();
                progress.on_stored_read(last.index, bytes, append.round);
            }
        });
    }

    /// Handles a failed read of entries for a follower. The read is retried after the follower
    /// acknowledges a later heartbeat, to avoid a busy loop.
    pub(crate) fn on_entries_unavailable(
        &mut self,
        to: NodeId,
        session: Session,
        why: Unavailable,
    ) {
        self.lead(|leading, _| {
            let replication = &mut leading.replication;
            if let Some(progress) = replication.progress.get_mut(&to)
                && progress.session == session
            {
                progress.on_not_sent(replication.round);
            }
        });
        match why {
            Unavailable::Retry => {}
            Unavailable::Damaged => self.try_transfer_leadership(LeaderFault::Disk),
        }
    }
}
