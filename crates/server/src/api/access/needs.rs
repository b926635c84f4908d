//! The permissions and the consistency that each request type requires.
//!
//! A request type without an implementation of [`Guarded`] cannot be routed. Transactions require
//! everything that either branch touches, including nested transactions.

use bytes::Bytes;

use super::Access::{self, Change, Diagnostic, Linearizable, Local, Public, Watch, Write};
use crate::{
    proto::{
        etcdserverpb::{self as pb, alarm_request::AlarmAction, request_op::Request as Op},
        kontikipb, v3electionpb as election, v3lockpb as lock,
    },
    state::auth::Need,
    telemetry::trace::Subject,
};

/// The range end that selects a single key.
static SINGLE: Bytes = Bytes::new();

/// What a request requires. An empty list admits any user.
#[derive(Debug)]
pub(crate) struct Needs {
    pub(super) access: Access,
    pub(super) all: Vec<Need>,
    /// Whether the response claims to have the current keys, which an unfinished import lacks.
    pub(super) needs_all_keys: bool,
    /// Whether it reveals no more than `/health`, so that any trusted certificate is enough.
    pub(super) is_health_check: bool,
}

impl Needs {
    /// Whether the request reads or writes keys.
    pub(super) fn has_keys(&self) -> bool {
        self.all.iter().any(|need| matches!(need, Need::Read(_) | Need::Write(_)))
    }
}

impl Access {
    fn needs(self, all: impl IntoIterator<Item = Need>) -> Needs {
        let all: Vec<Need> = all.into_iter().collect();
        let needs_all_keys =
            self == Linearizable && all.iter().any(|need| matches!(need, Need::Read(_)));
        Needs { access: self, all, needs_all_keys, is_health_check: false }
    }
}

/// A request that is subject to access control.
pub(crate) trait Guarded: super::events::Audited {
    /// How far the request may exceed `--max-request-bytes`.
    const OVERHEAD_BYTES: usize = 0;

    fn needs(&self) -> Needs;

    /// What the request is about, for the slow request log and `kontiki top`.
    fn subject(&self) -> Subject {
        Subject::Nothing
    }
}

/// Implements [`Guarded`] for requests whose requirements do not depend on their fields.
macro_rules! guarded {
    ($($needs:expr => $($message:ty),+;)*) => {
        $($(impl Guarded for $message {
            fn needs(&self) -> Needs {
                $needs
            }
        })+)*
    };
}

guarded! {
    Public.needs([]) => pb::AuthStatusRequest, pb::AuthenticateRequest;
    Diagnostic.needs([]) => pb::StatusRequest;
    Write.needs([]) => pb::LeaseGrantRequest;
    Write.needs([Need::admin()]) => pb::CompactionRequest;
    Change.needs([Need::admin()]) => pb::DowngradeRequest, pb::MemberAddRequest,
        pb::MemberRemoveRequest, pb::MemberUpdateRequest, pb::MemberPromoteRequest,
        kontikipb::MemberReplaceRequest, pb::MoveLeaderRequest, pb::AuthEnableRequest,
        kontikipb::WitnessAddRequest, kontikipb::ArchiveSnapshotRequest,
        pb::AuthDisableRequest, pb::AuthUserAddRequest, pb::AuthUserDeleteRequest,
        pb::AuthUserChangePasswordRequest, pb::AuthUserGrantRoleRequest,
        pb::AuthUserRevokeRoleRequest, pb::AuthRoleAddRequest, pb::AuthRoleDeleteRequest,
        pb::AuthRoleGrantPermissionRequest, pb::AuthRoleRevokePermissionRequest;
    Linearizable.needs([Need::admin()]) => pb::AuthUserListRequest, pb::AuthRoleListRequest;
    Local.needs([Need::admin()]) => pb::HashRequest, pb::HashKvRequest, pb::DefragmentRequest,
        kontikipb::TopRequest;
    Needs { needs_all_keys: true, ..Local.needs([Need::admin()]) } => pb::SnapshotRequest;
    Linearizable.needs([Need::ReadLease(0)]) => pb::LeaseLeasesRequest;
}

fn of_put(put: &pb::PutRequest) -> impl Iterator<Item = Need> {
    let read = put.prev_kv.then(|| Need::read(&put.key, &SINGLE));
    let lease = (put.lease != 0).then_some(Need::WriteLease(put.lease));
    [Need::write(&put.key, &SINGLE)].into_iter().chain(read).chain(lease)
}

fn of_delete(delete: &pb::DeleteRangeRequest) -> impl Iterator<Item = Need> {
    let (key, end) = (&delete.key, &delete.range_end);
    [Need::write(key, end)].into_iter().chain(delete.prev_kv.then(|| Need::read(key, end)))
}

fn of_txn(txn: &pb::TxnRequest, all: &mut Vec<Need>) {
    all.extend(txn.compare.iter().map(|compare| Need::read(&compare.key, &compare.range_end)));
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Op::RequestRange(range)) => all.push(Need::read(&range.key, &range.range_end)),
            Some(Op::RequestPut(put)) => all.extend(of_put(put)),
            Some(Op::RequestDeleteRange(delete)) => all.extend(of_delete(delete)),
            Some(Op::RequestTxn(txn)) => of_txn(txn, all),
            None => {}
        }
    }
}

/// Classifies a transaction. It writes unless it is read-only by the store's `is_read_only`.
fn txn_access(txn: &pb::TxnRequest) -> Access {
    let mut access = Local;
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Op::RequestRange(range)) if range.serializable => {}
            Some(Op::RequestRange(_)) => access = Linearizable,
            _ => return Write,
        }
    }
    access
}

/// The key range that holds the queue of a lock or an election.
pub(crate) fn queue_range(name: &[u8]) -> (Bytes, Bytes) {
    ([name, b"/"].concat().into(), [name, b"0"].concat().into())
}

fn of_waiter(name: &Bytes, lease: i64) -> Needs {
    let (key, end) = queue_range(name);
    Write.needs([Need::WriteLease(lease), Need::read(&key, &end), Need::write(&key, &end)])
}

fn of_leader(leader: Option<&election::LeaderKey>) -> Needs {
    let key = leader.map(|leader| leader.key.clone()).unwrap_or_default();
    Write.needs([Need::read(&key, &SINGLE), Need::write(&key, &SINGLE)])
}

/// The subject of the first operation that is not a nested transaction.
fn first_of(ops: &[pb::RequestOp]) -> Option<Subject> {
    ops.iter().find_map(|op| match op.request.as_ref()? {
        Op::RequestRange(range) => Some(range.subject()),
        Op::RequestPut(put) => Some(put.subject()),
        Op::RequestDeleteRange(delete) => Some(delete.subject()),
        Op::RequestTxn(_) => None,
    })
}

impl Guarded for pb::RangeRequest {
    fn needs(&self) -> Needs {
        let access = if self.serializable { Local } else { Linearizable };
        access.needs([Need::read(&self.key, &self.range_end)])
    }

    fn subject(&self) -> Subject {
        Subject::Keys(self.key.clone(), self.range_end.clone())
    }
}

impl Guarded for pb::PutRequest {
    fn needs(&self) -> Needs {
        Write.needs(of_put(self))
    }

    fn subject(&self) -> Subject {
        Subject::Keys(self.key.clone(), Bytes::new())
    }
}

impl Guarded for pb::DeleteRangeRequest {
    fn needs(&self) -> Needs {
        Write.needs(of_delete(self))
    }

    fn subject(&self) -> Subject {
        Subject::Keys(self.key.clone(), self.range_end.clone())
    }
}

impl Guarded for pb::TxnRequest {
    fn needs(&self) -> Needs {
        let mut all = Vec::new();
        of_txn(self, &mut all);
        all.sort_unstable();
        all.dedup();
        txn_access(self).needs(all)
    }

    fn subject(&self) -> Subject {
        first_of(&self.success).or_else(|| first_of(&self.failure)).unwrap_or_default()
    }
}

impl Guarded for pb::WatchCreateRequest {
    fn needs(&self) -> Needs {
        let key = if self.key.is_empty() { Bytes::from_static(&[0]) } else { self.key.clone() };
        Watch { is_from_now: self.start_revision == 0 }.needs([Need::read(&key, &self.range_end)])
    }
}

impl Guarded for pb::LeaseRevokeRequest {
    fn needs(&self) -> Needs {
        Write.needs([Need::WriteLease(self.id)])
    }

    fn subject(&self) -> Subject {
        Subject::Lease(self.id)
    }
}

impl Guarded for pb::LeaseKeepAliveRequest {
    fn needs(&self) -> Needs {
        Write.needs([Need::WriteLease(self.id)])
    }
}

impl Guarded for pb::LeaseTimeToLiveRequest {
    fn needs(&self) -> Needs {
        Linearizable.needs((self.keys && self.id != 0).then_some(Need::ReadLease(self.id)))
    }

    fn subject(&self) -> Subject {
        Subject::Lease(self.id)
    }
}

impl Guarded for pb::MemberListRequest {
    fn needs(&self) -> Needs {
        let access = if self.linearizable { Linearizable } else { Diagnostic };
        access.needs([])
    }
}

impl Guarded for pb::AlarmRequest {
    fn needs(&self) -> Needs {
        if self.action == i32::from(AlarmAction::Get) {
            Needs { is_health_check: true, ..Linearizable.needs([]) }
        } else {
            Change.needs([Need::admin()])
        }
    }
}

impl Guarded for kontikipb::ImportRequest {
    /// The largest put must fit together with its revisions.
    const OVERHEAD_BYTES: usize = 256;

    fn needs(&self) -> Needs {
        Change.needs([Need::admin()])
    }
}

impl Guarded for pb::AuthUserGetRequest {
    fn needs(&self) -> Needs {
        Linearizable.needs([Need::User(self.name.clone())])
    }
}

impl Guarded for pb::AuthRoleGetRequest {
    fn needs(&self) -> Needs {
        Linearizable.needs([Need::Role(self.role.clone())])
    }
}

impl Guarded for lock::LockRequest {
    fn needs(&self) -> Needs {
        of_waiter(&self.name, self.lease)
    }
}

impl Guarded for lock::UnlockRequest {
    fn needs(&self) -> Needs {
        Write.needs([Need::write(&self.key, &SINGLE)])
    }
}

impl Guarded for election::CampaignRequest {
    fn needs(&self) -> Needs {
        of_waiter(&self.name, self.lease)
    }
}

impl Guarded for election::ProclaimRequest {
    fn needs(&self) -> Needs {
        let mut needs = of_leader(self.leader.as_ref());
        needs.all.extend(self.leader.as_ref().map(|leader| Need::WriteLease(leader.lease)));
        needs
    }
}

impl Guarded for election::ResignRequest {
    fn needs(&self) -> Needs {
        of_leader(self.leader.as_ref())
    }
}

impl Guarded for election::LeaderRequest {
    fn needs(&self) -> Needs {
        let (key, end) = queue_range(&self.name);
        Linearizable.needs([Need::read(&key, &end)])
    }
}
