//! Decides whether the cluster has removed this member.
//!
//! Applying a membership without this member is no proof: a rebuild appends one that has it again,
//! and the next start may replay both. Only a rebuild reverses a removal, and it runs offline, so
//! the log that the node has started with is sufficient to tell.

use kontiki::{EntryId, Index, Status};

use super::{Inner, MemberRegistry};

#[derive(Debug, Default)]
pub(super) struct Removal {
    /// The index of the latest applied membership.
    applied_at: Index,
    /// A removal before this index was reversed. `None` until the log is known.
    counts_from: Option<Index>,
}

impl Removal {
    pub(super) fn on_applied(&mut self, at: EntryId) {
        self.applied_at = at.index;
    }
}

impl Inner {
    fn has_applied_removal(&self) -> bool {
        self.applied.as_ref().is_some_and(|applied| applied.has_removed(self.me.node))
    }
}

impl MemberRegistry {
    /// Records the latest membership in the log of a node that has just started.
    pub(crate) fn on_log_recovered(&self, status: &Status) {
        let counts_from = if status.membership.has_removed(status.identity.id) {
            Index::ZERO
        } else {
            // A leader may replace the uncommitted entries with a removal.
            status.membership_at.index.min(status.commit_index.next())
        };
        let mut inner = self.inner_mut();
        inner.removal.counts_from = Some(counts_from);
        inner.started_after = status.last.index;
    }

    /// Whether this server has applied its removal, and no later membership in the log reverses it.
    pub(crate) fn is_removed(&self) -> bool {
        let inner = self.inner();
        let Removal { applied_at, counts_from } = inner.removal;
        inner.has_applied_removal() && counts_from.is_some_and(|first| first <= applied_at)
    }

    /// Whether the applied membership has removed this server. A rebuild may have reversed that.
    pub(crate) fn has_applied_removal(&self) -> bool {
        self.inner().has_applied_removal()
    }
}
