//! Checks of responses: ranges, acknowledged writes, watch events and observed leaders.

use kontiki::Index;
use kontiki_server::proto::mvccpb::KeyValue;

use super::{Intent, Model, State, locks::queue_head};
use crate::{server::executor::RpcId, world::Checked};

impl Model {
    /// The states from `index` on in which an RPC is authorized.
    fn authorized_states(&self, id: RpcId, index: Index) -> impl Iterator<Item = &State> {
        let rpc = &self.rpcs[id];
        self.since(index).iter().filter(|state| state.auth.allows(&rpc.principal, &rpc.intent))
    }

    fn require(&self, id: RpcId, holds: bool, what: &str) -> Checked {
        if holds { Ok(()) } else { Err(self.violation(id, what)) }
    }

    /// Checks that an RPC was authorized in some state from `index` on.
    pub(crate) fn check_authorized(&self, id: RpcId, index: Index) -> Checked {
        let holds = self.authorized_states(id, index).next().is_some();
        self.require(id, holds, "a request succeeded without permission")
    }

    /// Checks the successful response to a linearizable RPC.
    pub(crate) fn check_success(&self, id: RpcId) -> Checked {
        let rpc = &self.rpcs[id];
        self.check_authorized(id, rpc.committed)?;
        let is_done = match &rpc.intent {
            Intent::Edit(edit) => {
                self.since(rpc.committed).iter().any(|state| state.auth.includes(edit))
            }
            _ => {
                rpc.took_effect
                    || !["Put", "DeleteRange", "Txn", "LeaseGrant", "LeaseRevoke"]
                        .contains(&rpc.method)
            }
        };
        self.require(id, is_done, "an acknowledged write was not applied")
    }

    /// Checks that a client cannot apply a write twice by retrying it. The error and the effect can
    /// occur in either order.
    pub(crate) fn check_retry(&self, id: RpcId) -> Checked {
        let rpc = &self.rpcs[id];
        let must_run_once = matches!(rpc.intent, Intent::Edit(_))
            || ["Put", "DeleteRange", "Txn", "Unlock", "Proclaim", "Resign"].contains(&rpc.method);
        let may_run_twice = must_run_once && rpc.took_effect && rpc.invites_retry;
        self.require(id, !may_run_twice, "a write took effect although its error invites a retry")
    }

    /// Checks that one state has both the returned keys and the permission to read them.
    pub(crate) fn check_range(
        &self,
        id: RpcId,
        prefix: &[u8],
        is_serializable: bool,
        found: &[KeyValue],
    ) -> Checked {
        let rpc = &self.rpcs[id];
        let oldest = if is_serializable { rpc.floor } else { rpc.committed };
        self.check_authorized(id, oldest)?;
        let matches =
            |state: &State| state.keys.values().filter(|kv| kv.key.starts_with(prefix)).eq(found);
        self.require(
            id,
            self.since(oldest).iter().any(matches),
            "a read returned stale or missing keys",
        )?;
        self.require(
            id,
            is_serializable || self.since(oldest).iter().any(|it| !it.is_importing && matches(it)),
            "a linearizable read returned the keys of an unfinished import",
        )?;
        self.require(
            id,
            self.authorized_states(id, oldest).any(matches),
            "a read returned keys without permission",
        )
    }

    /// Checks a backup, which is authorized like a local read.
    pub(crate) fn check_backup(&self, id: RpcId) -> Checked {
        let floor = self.rpcs[id].floor;
        self.check_authorized(id, floor)?;
        let is_complete = self.since(floor).iter().any(|state| !state.is_importing);
        self.require(id, is_complete, "a backup contains an unfinished import")
    }

    /// Checks a new watcher, for which `revision` is "now".
    pub(crate) fn check_watch_created(&self, id: RpcId, revision: i64) -> Checked {
        let floor = self.rpcs[id].floor;
        self.check_authorized(id, floor)?;
        self.require(id, self.since(floor)[0].revision <= revision, "watch start revision is stale")
    }

    /// Whether a watch had lost its permission before it arrived, at a member that knew that
    /// authentication is enabled. Such a member must learn of that before it reveals anything.
    pub(crate) fn is_watch_forbidden(&self, id: RpcId) -> bool {
        let rpc = &self.rpcs[id];
        self.since(rpc.floor).iter().all(|state| state.auth.is_enabled)
            && self.authorized_states(id, rpc.committed).next().is_none()
    }

    /// Checks that a watcher may receive events, progress, a compaction notice or its start revision.
    pub(crate) fn check_watch_served(&self, id: RpcId) -> Checked {
        self.require(id, !self.is_watch_forbidden(id), "a watch was served without permission")
    }

    /// Checks that `events` are exactly the changes below `prefix` in the revisions `first..=last`.
    pub(crate) fn check_events(
        &self,
        id: RpcId,
        prefix: &[u8],
        first: i64,
        last: i64,
        events: &[KeyValue],
    ) -> Checked {
        let revisions =
            self.revisions.range(first..).take_while(|(revision, _)| **revision <= last);
        let expected =
            revisions.flat_map(|(_, (_, changes))| changes).filter(|kv| kv.key.starts_with(prefix));
        self.require(id, expected.eq(events), "a watch skipped, repeated or altered an event")?;
        let Some((index, _)) = events.last().and_then(|kv| self.revisions.get(&kv.mod_revision))
        else {
            return Ok(());
        };
        self.require(
            id,
            self.authorized_states(id, *index).next().is_some(),
            "a watch delivered an event after its permission was revoked",
        )
    }

    /// Checks that the server had a reason to cancel a watcher.
    pub(crate) fn check_watch_revoked(&self, id: RpcId) -> Checked {
        let floor = self.rpcs[id].floor;
        // Disabling authentication invalidates tokens.
        let valid = self.authorized_states(id, floor).filter(|state| state.auth.is_enabled);
        self.require(
            id,
            valid.count() < self.since(floor).len(),
            "an authorized watch was canceled",
        )
    }

    /// Checks a response of `Observe`.
    pub(crate) fn check_leader(&self, id: RpcId, name: &[u8], leader: &KeyValue) -> Checked {
        let start = self.rpcs[id].committed;
        let offset =
            self.since(start).iter().position(|state| queue_head(state, name) == Some(leader));
        let offset = offset.ok_or_else(|| {
            self.violation(id, "the reported leader was never the leader during the request")
        })?;
        self.check_authorized(id, Index(start.get() + offset as u64))
    }
}
