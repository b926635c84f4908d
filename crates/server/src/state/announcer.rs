//! Proposes this member's announcements one at a time.
//!
//! Each announcement replaces the previous one. Raft may reorder concurrent proposals after a leader
//! change, so an outdated announcement could otherwise clear a newer alarm.

use kontiki::{Applied, ProposeError};
use tokio::sync::MutexGuard;

use crate::state::{
    machine::{Reply, command},
    service::Service,
};

/// The exclusive right to announce. While it is held, no other task awaits an announcement.
pub(crate) struct Announcer<'a> {
    service: &'a Service,
    _turn: MutexGuard<'a, ()>,
}

impl Announcer<'_> {
    /// Announces the current state of this member. A question also asks the peers for theirs.
    pub(crate) async fn announce(&self, is_question: bool) -> Result<Applied<Reply>, ProposeError> {
        self.service.raft.propose(command::announcement(self.service, is_question).into()).await
    }
}

impl Service {
    /// Waits until the earlier announcements have completed.
    pub(crate) async fn announcer(&self) -> Announcer<'_> {
        Announcer { service: self, _turn: self.signals.announcing.lock().await }
    }

    /// Makes a single announcement. See [`Announcer::announce`].
    pub(crate) async fn announce(&self, is_question: bool) -> Result<Applied<Reply>, ProposeError> {
        self.announcer().await.announce(is_question).await
    }
}
