//! Keeps the builder's [context](crate::Builder::context) recorded in the membership.

use std::{sync::Arc, time::Duration};

use kontiki_raft::{Bytes, Member, NodeId};
use tokio::sync::watch;
use tracing::{Instrument as _, Span};

use super::setting;
use crate::{
    Raft, StartError, StateMachine, Status, node_logic::lifecycle::enroll::Enrollment,
    transport::Inbox,
};

/// Every membership entry and every response to a probe contains all contexts.
const BYTES_MAX: usize = 4 << 10;

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Attempts fail as a matter of course during an election or another membership change.
const QUIET_FAILURES: u32 = 40;

/// A valid context for this node.
#[derive(Debug)]
pub(super) struct OwnContext(Bytes);

impl OwnContext {
    pub(super) fn new(context: Bytes, is_witness: bool) -> Result<Self, StartError> {
        if is_witness {
            return Err(setting(
                "a witness cannot record its own `context`; propose `Change::Update` on a data node",
            ));
        }
        if BYTES_MAX < context.len() {
            return Err(setting(format!("`context` exceeds the limit of {BYTES_MAX} bytes")));
        }
        // The membership would drop the marker, so the context would never match.
        if context.starts_with(&Member::witness_context(&[])) {
            return Err(setting("`context` must not be a witness context; pass only the metadata"));
        }
        Ok(Self(context))
    }

    /// Starts recording `context`, if there is one.
    pub(super) async fn spawn<S: StateMachine>(
        context: Option<Self>,
        raft: &Raft<S>,
        inbox: Inbox,
        span: Span,
    ) {
        // A node that has already stopped reports its fault through the handle.
        if let Some(context) = context
            && let Ok(statuses) = raft.watch_status().await
        {
            tokio::spawn(
                context.keep_recorded(raft.identity().id, statuses, inbox).instrument(span),
            );
        }
    }

    /// Runs until the node stops. It holds no handle, which would keep the node running.
    async fn keep_recorded(self, id: NodeId, mut statuses: watch::Receiver<Status>, inbox: Inbox) {
        let mut failures = 0_u32;
        while statuses.has_changed().is_ok() {
            let membership = Arc::new(statuses.borrow_and_update().membership.clone());
            let Some(update) = Enrollment::of_context(membership, id, &self.0) else {
                failures = 0;
                drop(statuses.changed().await); // the loop's condition notices a stop
                continue;
            };
            if let Err(error) = inbox.enroll(update).await {
                failures = failures.saturating_add(1);
                if failures == QUIET_FAILURES {
                    tracing::warn!(%error, "cannot record this node's context; retrying");
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
