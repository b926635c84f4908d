//! What each call needs, and whether who makes it has that.
//!
//! A message that a server takes has to say what it needs: one that is added without that does not
//! compile. What a call touches is checked as it was sent, nested transactions included.

#[cfg(test)]
mod tests;

use bytes::Bytes;
use http::HeaderMap;

use crate::{
    net::budget::UserMemory,
    proto::{
        etcdserverpb::{self as pb, alarm_request::AlarmAction, request_op::Request as Op},
        kontikipb, v3electionpb as election, v3lockpb as lock,
    },
    state::{auth::Grants, service::Service},
    status::{Failure, Refusal},
    telemetry::trace::{self, Subject},
};

/// Who makes a call, as he says himself.
#[derive(Clone, Debug, Default)]
pub(crate) struct Caller {
    pub(super) token: Option<String>,
    /// Of the certificate that he has shown. It counts if there is no token.
    pub(super) common_name: Option<String>,
}

/// The common name of the certificate that a connection was made with.
#[derive(Clone, Debug)]
pub(crate) struct CommonName(pub(crate) String);

impl Caller {
    /// `is_grpc`: only there a certificate names a user, as in etcd.
    pub(crate) fn of(headers: &HeaderMap, certificate: Option<&CommonName>, is_grpc: bool) -> Self {
        let names = ["token", "authorization"];
        let token = names.iter().find_map(|name| headers.get(*name)?.to_str().ok());
        let token = token.map(|token| token.strip_prefix("Bearer ").unwrap_or(token).to_owned());
        let common_name = certificate.filter(|_| is_grpc).map(|CommonName(name)| name.clone());
        Self { token, common_name }
    }
}

/// One thing that a call needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// To be a user.
    User,
    /// To have the role root.
    Admin,
    /// To be this user, or to have the role root.
    ThisUser(String),
    /// To have this role, or the role root.
    Role(String),
    Read(Bytes, Bytes),
    Write(Bytes, Bytes),
    /// To write all keys of a lease.
    WriteLease(i64),
    /// To read all keys of a lease.
    ReadLease(i64),
    /// To read the keys of all leases.
    ReadLeases,
}

/// All that a call needs.
#[derive(Debug, Default)]
pub(crate) struct Needs {
    all: Vec<Need>,
    /// It is answered from what this server knows, be there a quorum or not.
    is_local: bool,
}

impl Needs {
    /// For everybody, also for those who are no users.
    const NOTHING: Self = Self { all: Vec::new(), is_local: true };

    fn all(all: Vec<Need>) -> Self {
        Self { all, is_local: false }
    }

    fn one(need: Need) -> Self {
        Self::all(vec![need])
    }

    fn local(self, is_local: bool) -> Self {
        Self { is_local, ..self }
    }
}

/// A message that a server takes.
pub(crate) trait Guarded {
    /// What whoever sends it must be or have.
    fn needs(&self) -> Needs;

    /// What it is about, for operators.
    fn subject(&self) -> Subject {
        Subject::Nothing
    }
}

/// Refuses a call of somebody who may not make it.
///
/// What was taken away from a user before he called is known here by then, wherever it was done.
/// Returns what the call may take of the memory of its user, if it needs one.
pub(crate) async fn check<M: Guarded>(
    service: &Service,
    caller: &Caller,
    message: &M,
) -> Result<Option<UserMemory>, Failure> {
    if !service.auth.is_enabled() {
        return Ok(None);
    }
    let needs = message.needs();
    if needs.all.is_empty() {
        return Ok(None);
    }
    if !needs.is_local {
        service.read_barrier().await?;
    }
    let state = service.auth.state();
    let user = match (&caller.token, &caller.common_name) {
        (Some(token), _) => service.auth.tokens.verify(&state, token)?,
        (None, Some(name)) => name.clone(),
        (None, None) => return Err(Refusal::UserEmpty.into()),
    };
    let grants = state.grants.get(&user).ok_or(Refusal::PermissionDenied)?;
    let has = |need| has(service, (&user, grants), need);
    let may = grants.is_admin || needs.all.iter().all(has);
    trace::user(user.clone());
    if may { Ok(Some(grants.memory.clone())) } else { Err(Refusal::PermissionDenied.into()) }
}

fn has(service: &Service, (name, grants): (&str, &Grants), need: &Need) -> bool {
    let store = &service.store;
    let single = Bytes::new();
    match need {
        Need::User => true,
        Need::Admin => false, // who is one is not asked
        Need::ThisUser(user) => user == name,
        Need::Role(role) => grants.roles.contains(role),
        Need::Read(key, end) => grants.reads.cover(key, end),
        Need::Write(key, end) => grants.writes.cover(key, end),
        Need::WriteLease(id) => {
            store.lease_keys(*id).iter().all(|key| grants.writes.cover(key, &single))
        }
        Need::ReadLease(id) => {
            store.lease_keys(*id).iter().all(|key| grants.reads.cover(key, &single))
        }
        Need::ReadLeases => store.leases().iter().all(|lease| {
            store.lease_keys(lease.id).iter().all(|key| grants.reads.cover(key, &single))
        }),
    }
}

/// Messages that always need the same.
macro_rules! guarded {
    ($($need:expr => $($message:ty),+;)*) => {
        $($(impl Guarded for $message {
            fn needs(&self) -> Needs {
                $need
            }
        })+)*
    };
}

guarded! {
    Needs::NOTHING => pb::AuthStatusRequest, pb::AuthenticateRequest;
    Needs::one(Need::User) => pb::LeaseGrantRequest;
    Needs::one(Need::User).local(true) => pb::StatusRequest;
    Needs::one(Need::Admin) => pb::CompactionRequest, pb::DowngradeRequest, pb::MemberAddRequest, pb::MemberRemoveRequest,
        pb::MemberUpdateRequest, pb::MemberPromoteRequest, kontikipb::MemberReplaceRequest,
        pb::MoveLeaderRequest, pb::AuthEnableRequest, pb::AuthDisableRequest, pb::AuthUserAddRequest,
        pb::AuthUserListRequest, pb::AuthUserDeleteRequest, pb::AuthUserChangePasswordRequest,
        pb::AuthUserGrantRoleRequest, pb::AuthUserRevokeRoleRequest, pb::AuthRoleAddRequest,
        pb::AuthRoleListRequest, pb::AuthRoleDeleteRequest, pb::AuthRoleGrantPermissionRequest,
        pb::AuthRoleRevokePermissionRequest;
    Needs::one(Need::Admin).local(true) => pb::HashRequest, pb::HashKvRequest, pb::DefragmentRequest,
        pb::SnapshotRequest, kontikipb::TopRequest;
    Needs::one(Need::ReadLeases) => pb::LeaseLeasesRequest;
}

impl Guarded for pb::RangeRequest {
    fn needs(&self) -> Needs {
        let need = Need::Read(self.key.clone(), self.range_end.clone());
        Needs::one(need).local(self.serializable)
    }

    fn subject(&self) -> Subject {
        Subject::Keys(self.key.clone(), self.range_end.clone())
    }
}

fn of_put(put: &pb::PutRequest, all: &mut Vec<Need>) {
    all.push(Need::Write(put.key.clone(), Bytes::new()));
    if put.prev_kv {
        all.push(Need::Read(put.key.clone(), Bytes::new()));
    }
    if put.lease != 0 {
        all.push(Need::WriteLease(put.lease));
    }
}

fn of_deletion(delete: &pb::DeleteRangeRequest, all: &mut Vec<Need>) {
    let (key, end) = (&delete.key, &delete.range_end);
    all.push(Need::Write(key.clone(), end.clone()));
    if delete.prev_kv {
        all.push(Need::Read(key.clone(), end.clone()));
    }
}

fn of_txn(txn: &pb::TxnRequest, all: &mut Vec<Need>) {
    let compared = txn.compare.iter();
    all.extend(compared.map(|it| Need::Read(it.key.clone(), it.range_end.clone())));
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Op::RequestRange(range)) => {
                all.push(Need::Read(range.key.clone(), range.range_end.clone()));
            }
            Some(Op::RequestPut(put)) => of_put(put, all),
            Some(Op::RequestDeleteRange(delete)) => of_deletion(delete, all),
            Some(Op::RequestTxn(txn)) => of_txn(txn, all),
            None => {}
        }
    }
}

/// What the first of some operations is about. Those in it are not looked at.
fn first_of(ops: &[pb::RequestOp]) -> Option<Subject> {
    ops.iter().find_map(|op| match op.request.as_ref()? {
        Op::RequestRange(range) => Some(range.subject()),
        Op::RequestPut(put) => Some(put.subject()),
        Op::RequestDeleteRange(delete) => Some(delete.subject()),
        Op::RequestTxn(_) => None,
    })
}

impl Guarded for pb::PutRequest {
    fn needs(&self) -> Needs {
        let mut all = Vec::new();
        of_put(self, &mut all);
        Needs::all(all)
    }

    fn subject(&self) -> Subject {
        Subject::Keys(self.key.clone(), Bytes::new())
    }
}

impl Guarded for pb::DeleteRangeRequest {
    fn needs(&self) -> Needs {
        let mut all = Vec::new();
        of_deletion(self, &mut all);
        Needs::all(all)
    }

    fn subject(&self) -> Subject {
        Subject::Keys(self.key.clone(), self.range_end.clone())
    }
}

impl Guarded for pb::TxnRequest {
    fn needs(&self) -> Needs {
        let mut all = vec![Need::User];
        of_txn(self, &mut all);
        Needs::all(all)
    }

    /// The first key that it changes, or reads.
    fn subject(&self) -> Subject {
        first_of(&self.success).or_else(|| first_of(&self.failure)).unwrap_or_default()
    }
}

impl Guarded for pb::WatchCreateRequest {
    fn needs(&self) -> Needs {
        let key = if self.key.is_empty() { Bytes::from_static(&[0]) } else { self.key.clone() };
        Needs::one(Need::Read(key, self.range_end.clone()))
    }
}

impl Guarded for pb::LeaseRevokeRequest {
    fn needs(&self) -> Needs {
        Needs::all(vec![Need::User, Need::WriteLease(self.id)])
    }

    fn subject(&self) -> Subject {
        Subject::Lease(self.id)
    }
}

impl Guarded for pb::LeaseKeepAliveRequest {
    fn needs(&self) -> Needs {
        Needs::all(vec![Need::User, Need::WriteLease(self.id)]).local(true)
    }
}

impl Guarded for pb::LeaseTimeToLiveRequest {
    fn needs(&self) -> Needs {
        let keys = self.keys.then_some(Need::ReadLease(self.id));
        Needs::all(std::iter::once(Need::User).chain(keys).collect())
    }

    fn subject(&self) -> Subject {
        Subject::Lease(self.id)
    }
}

impl Guarded for pb::MemberListRequest {
    fn needs(&self) -> Needs {
        Needs::one(Need::User).local(!self.linearizable)
    }
}

impl Guarded for pb::AlarmRequest {
    fn needs(&self) -> Needs {
        let is_read = self.action == i32::from(AlarmAction::Get);
        Needs::one(if is_read { Need::User } else { Need::Admin }).local(true)
    }
}

impl Guarded for pb::AuthUserGetRequest {
    fn needs(&self) -> Needs {
        Needs::one(Need::ThisUser(self.name.clone()))
    }
}

impl Guarded for pb::AuthRoleGetRequest {
    fn needs(&self) -> Needs {
        Needs::one(Need::Role(self.role.clone()))
    }
}

/// Whoever queues up below a name reads and writes there.
fn below(name: &Bytes, all: &mut Vec<Need>) {
    let (key, end) = crate::api::locks::below(name);
    all.extend([Need::Read(key.clone(), end.clone()), Need::Write(key, end)]);
}

impl Guarded for lock::LockRequest {
    fn needs(&self) -> Needs {
        let mut all = vec![Need::WriteLease(self.lease)];
        below(&self.name, &mut all);
        Needs::all(all)
    }
}

impl Guarded for lock::UnlockRequest {
    fn needs(&self) -> Needs {
        Needs::one(Need::Write(self.key.clone(), Bytes::new()))
    }
}

impl Guarded for election::CampaignRequest {
    fn needs(&self) -> Needs {
        let mut all = vec![Need::WriteLease(self.lease)];
        below(&self.name, &mut all);
        Needs::all(all)
    }
}

/// The key of a leader, which only he changes.
fn of_leader(leader: Option<&election::LeaderKey>) -> Needs {
    let key = leader.map(|leader| leader.key.clone()).unwrap_or_default();
    Needs::all(vec![Need::Read(key.clone(), Bytes::new()), Need::Write(key, Bytes::new())])
}

impl Guarded for election::ProclaimRequest {
    fn needs(&self) -> Needs {
        of_leader(self.leader.as_ref())
    }
}

impl Guarded for election::ResignRequest {
    fn needs(&self) -> Needs {
        of_leader(self.leader.as_ref())
    }
}

impl Guarded for election::LeaderRequest {
    fn needs(&self) -> Needs {
        let (key, end) = crate::api::locks::below(&self.name);
        Needs::one(Need::Read(key, end))
    }
}
