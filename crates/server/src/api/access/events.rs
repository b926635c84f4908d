//! The name of each request in the audit log, and its fields other than keys.
//!
//! Fields are listed explicitly, so that a value, password or token cannot reach the log.

use bytes::Bytes;

use crate::proto::{etcdserverpb as pb, kontikipb, v3electionpb as election, v3lockpb as lock};

pub(super) type Fields = Vec<(&'static str, Bytes)>;

/// A request that can appear in the audit log.
pub(crate) trait Audited {
    /// The name of the RPC.
    const EVENT: &'static str;

    fn fields(&self) -> Fields {
        Vec::new()
    }
}

macro_rules! events {
    ($($event:ident: $message:ty $(, |$it:ident| { $($name:ident: $value:expr),+ })?;)*) => {
        $(impl Audited for $message {
            const EVENT: &'static str = stringify!($event);

            $(fn fields(&self) -> Fields {
                let $it = self;
                vec![$((stringify!($name), Bytes::copy_from_slice($value.as_ref()))),+]
            })?
        })*
    };
}

/// IDs exceed the precision of numbers in many JSON parsers.
pub(super) fn hex(id: impl std::fmt::LowerHex) -> String {
    format!("{id:x}")
}

/// Omits a URL that may contain a password.
fn urls(urls: &[String]) -> String {
    urls.iter()
        .map(|url| if url.contains('@') { "(redacted)" } else { url })
        .collect::<Vec<_>>()
        .join(",")
}

events! {
    Range: pb::RangeRequest;
    Put: pb::PutRequest;
    DeleteRange: pb::DeleteRangeRequest;
    Txn: pb::TxnRequest;
    Compact: pb::CompactionRequest, |it| { compact_revision: it.revision.to_string() };
    Watch: pb::WatchCreateRequest;
    LeaseGrant: pb::LeaseGrantRequest;
    LeaseRevoke: pb::LeaseRevokeRequest, |it| { lease: hex(it.id) };
    LeaseKeepAlive: pb::LeaseKeepAliveRequest, |it| { lease: hex(it.id) };
    LeaseTimeToLive: pb::LeaseTimeToLiveRequest, |it| { lease: hex(it.id) };
    LeaseLeases: pb::LeaseLeasesRequest;
    Lock: lock::LockRequest;
    Unlock: lock::UnlockRequest;
    Campaign: election::CampaignRequest;
    Proclaim: election::ProclaimRequest;
    Leader: election::LeaderRequest;
    Resign: election::ResignRequest;
    AuthEnable: pb::AuthEnableRequest;
    AuthDisable: pb::AuthDisableRequest;
    AuthStatus: pb::AuthStatusRequest;
    Authenticate: pb::AuthenticateRequest;
    UserAdd: pb::AuthUserAddRequest, |it| { target_user: it.name };
    UserGet: pb::AuthUserGetRequest, |it| { target_user: it.name };
    UserList: pb::AuthUserListRequest;
    UserDelete: pb::AuthUserDeleteRequest, |it| { target_user: it.name };
    UserChangePassword: pb::AuthUserChangePasswordRequest, |it| { target_user: it.name };
    UserGrantRole: pb::AuthUserGrantRoleRequest, |it| { target_user: it.user, role: it.role };
    UserRevokeRole: pb::AuthUserRevokeRoleRequest, |it| { target_user: it.name, role: it.role };
    RoleAdd: pb::AuthRoleAddRequest, |it| { role: it.name };
    RoleGet: pb::AuthRoleGetRequest, |it| { role: it.role };
    RoleList: pb::AuthRoleListRequest;
    RoleDelete: pb::AuthRoleDeleteRequest, |it| { role: it.role };
    RoleGrantPermission: pb::AuthRoleGrantPermissionRequest, |it| {
        role: it.name,
        permission: it.perm.clone().unwrap_or_default().perm_type().as_str_name(),
        key: it.perm.clone().unwrap_or_default().key,
        range_end: it.perm.clone().unwrap_or_default().range_end
    };
    RoleRevokePermission: pb::AuthRoleRevokePermissionRequest, |it| {
        role: it.role, key: it.key, range_end: it.range_end
    };
    MemberAdd: pb::MemberAddRequest, |it| { peer_urls: urls(&it.peer_ur_ls) };
    MemberList: pb::MemberListRequest;
    MemberPromote: pb::MemberPromoteRequest, |it| { target_member: hex(it.id) };
    MemberRemove: pb::MemberRemoveRequest, |it| { target_member: hex(it.id) };
    MemberUpdate: pb::MemberUpdateRequest, |it| {
        target_member: hex(it.id), peer_urls: urls(&it.peer_ur_ls)
    };
    MemberReplace: kontikipb::MemberReplaceRequest, |it| {
        target_member: hex(it.id), peer_urls: urls(&it.peer_urls)
    };
    WitnessAdd: kontikipb::WitnessAddRequest, |it| { peer_urls: urls(&it.peer_urls) };
    MoveLeader: pb::MoveLeaderRequest, |it| { target_member: hex(it.target_id) };
    Import: kontikipb::ImportRequest, |it| { action: format!("{:?}", it.action()) };
    Top: kontikipb::TopRequest;
    ArchiveSnapshot: kontikipb::ArchiveSnapshotRequest;
    Alarm: pb::AlarmRequest, |it| {
        action: it.action().as_str_name(),
        alarm: it.alarm().as_str_name(),
        target_member: hex(it.member_id)
    };
    Defragment: pb::DefragmentRequest;
    Downgrade: pb::DowngradeRequest, |it| { action: it.action().as_str_name() };
    Hash: pb::HashRequest;
    HashKV: pb::HashKvRequest;
    Snapshot: pb::SnapshotRequest;
    Status: pb::StatusRequest;
}
