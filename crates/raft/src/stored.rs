//! Failed reads of uncached entries, which the driver reads from the log for a follower (§5.3).

use crate::{NodeId, Session, Unavailable, node::Node, replicate::Leading};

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
