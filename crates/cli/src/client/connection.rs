//! A connection to one server, with the RPCs that the commands use.
//!
//! The message types come from `kontiki_server::proto`. The tests cover third-party clients with an
//! unmodified `etcd-client`.

use http::uri::PathAndQuery;
use kontiki_server::proto::{etcdserverpb as pb, kontikipb, v3electionpb as election, v3lockpb};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Code, Request, Status, Streaming, client::Grpc, metadata::AsciiMetadataValue,
    transport::Channel,
};
use tonic_prost::ProstCodec;

/// The client does not limit the response size by default.
const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// The limit for requests that can be retried with a smaller page.
const SMALL_RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Clones share the connection.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    grpc: Grpc<Channel>,
    /// The authentication token.
    token: Option<AsciiMetadataValue>,
}

impl Connection {
    pub(crate) fn new(channel: Channel) -> Self {
        let grpc = Grpc::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        Self { grpc, token: None }
    }

    /// Authenticates all later requests as this user, if authentication is enabled.
    pub(crate) async fn log_in(&mut self, name: &str, password: &str) -> Result<(), Status> {
        let (name, password) = (name.to_owned(), password.to_owned());
        match self.authenticate(pb::AuthenticateRequest { name, password }).await {
            Ok(answer) => self.token = answer.token.parse().ok(),
            Err(status) if status.message().ends_with("authentication is not enabled") => {}
            // A witness has no users, and reports its status without a token.
            Err(status) if status.code() == Code::FailedPrecondition && self.is_witness().await => {
            }
            Err(status) => return Err(status),
        }
        Ok(())
    }

    /// Whether the server reports that it is a witness.
    pub(crate) async fn is_witness(&mut self) -> bool {
        let response = Box::pin(self.redundancy(pb::StatusRequest {})).await;
        response.is_ok_and(|it| it.header.is_some_and(|header| it.is_witness(header.member_id)))
    }

    /// Whether the server issued a token, which implies that authentication is enabled.
    pub(crate) fn is_logged_in(&self) -> bool {
        self.token.is_some()
    }

    pub(crate) fn set_token(&mut self, token: AsciiMetadataValue) {
        self.token = Some(token);
    }

    /// Limits the sizes of requests and responses. Zero selects the default.
    pub(crate) fn with_limits(self, send: Option<usize>, receive: Option<usize>) -> Self {
        let or = |limit: Option<usize>, default| limit.filter(|it| *it != 0).unwrap_or(default);
        let grpc = self.grpc.max_encoding_message_size(or(send, usize::MAX));
        Self { grpc: grpc.max_decoding_message_size(or(receive, RESPONSE_BYTES_MAX)), ..self }
    }

    /// Rejects very large responses before buffering them.
    pub(crate) fn with_small_responses(self) -> Self {
        Self { grpc: self.grpc.max_decoding_message_size(SMALL_RESPONSE_BYTES_MAX), ..self }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

/// Defines a method for each unary RPC.
macro_rules! methods {
    ($($name:ident($request:ty) -> $answer:ty, $path:literal;)*) => {
        impl Connection {
            $(pub(crate) async fn $name(&mut self, request: $request) -> Result<$answer, Status> {
                self.grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
                let path = PathAndQuery::from_static($path);
                let request = self.request(request);
                let answer = self.grpc.unary(request, path, ProstCodec::default());
                Ok(answer.await?.into_inner())
            })*
        }
    };
}

/// Defines a method for each server-streaming RPC.
macro_rules! streams {
    ($($name:ident($request:ty) -> $answer:ty, $path:literal;)*) => {
        impl Connection {
            $(pub(crate) async fn $name(
                &mut self,
                request: $request,
            ) -> Result<Streaming<$answer>, Status> {
                self.grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
                let path = PathAndQuery::from_static($path);
                let request = self.request(request);
                let answers = self.grpc.server_streaming(request, path, ProstCodec::default());
                Ok(answers.await?.into_inner())
            })*
        }
    };
}

/// Defines a method for each bidirectional RPC. Queue the first request before calling it: some
/// servers send no headers until they receive one.
macro_rules! exchanges {
    ($($name:ident($request:ty) -> $answer:ty, $path:literal;)*) => {
        impl Connection {
            $(pub(crate) async fn $name(
                &mut self,
                requests: mpsc::Receiver<$request>,
            ) -> Result<Streaming<$answer>, Status> {
                self.grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
                let path = PathAndQuery::from_static($path);
                let requests = self.request(ReceiverStream::new(requests));
                let answers = self.grpc.streaming(requests, path, ProstCodec::default());
                Ok(answers.await?.into_inner())
            })*
        }
    };
}

methods! {
    put(pb::PutRequest) -> pb::PutResponse, "/etcdserverpb.KV/Put";
    range(pb::RangeRequest) -> pb::RangeResponse, "/etcdserverpb.KV/Range";
    delete_range(pb::DeleteRangeRequest) -> pb::DeleteRangeResponse, "/etcdserverpb.KV/DeleteRange";
    txn(pb::TxnRequest) -> pb::TxnResponse, "/etcdserverpb.KV/Txn";
    compact(pb::CompactionRequest) -> pb::CompactionResponse, "/etcdserverpb.KV/Compact";

    lease_grant(pb::LeaseGrantRequest) -> pb::LeaseGrantResponse, "/etcdserverpb.Lease/LeaseGrant";
    lease_revoke(pb::LeaseRevokeRequest) -> pb::LeaseRevokeResponse,
        "/etcdserverpb.Lease/LeaseRevoke";
    lease_time_to_live(pb::LeaseTimeToLiveRequest) -> pb::LeaseTimeToLiveResponse,
        "/etcdserverpb.Lease/LeaseTimeToLive";
    leases(pb::LeaseLeasesRequest) -> pb::LeaseLeasesResponse, "/etcdserverpb.Lease/LeaseLeases";
    lock(v3lockpb::LockRequest) -> v3lockpb::LockResponse, "/v3lockpb.Lock/Lock";
    campaign(election::CampaignRequest) -> election::CampaignResponse,
        "/v3electionpb.Election/Campaign";

    member_list(pb::MemberListRequest) -> pb::MemberListResponse,
        "/etcdserverpb.Cluster/MemberList";
    member_add(pb::MemberAddRequest) -> pb::MemberAddResponse, "/etcdserverpb.Cluster/MemberAdd";
    member_remove(pb::MemberRemoveRequest) -> pb::MemberRemoveResponse,
        "/etcdserverpb.Cluster/MemberRemove";
    member_promote(pb::MemberPromoteRequest) -> pb::MemberPromoteResponse,
        "/etcdserverpb.Cluster/MemberPromote";
    member_update(pb::MemberUpdateRequest) -> pb::MemberUpdateResponse,
        "/etcdserverpb.Cluster/MemberUpdate";
    member_replace(kontikipb::MemberReplaceRequest) -> pb::MemberAddResponse,
        "/kontikipb.Cluster/MemberReplace";
    witness_add(kontikipb::WitnessAddRequest) -> pb::MemberAddResponse,
        "/kontikipb.Cluster/WitnessAdd";

    auth_enable(pb::AuthEnableRequest) -> pb::AuthEnableResponse, "/etcdserverpb.Auth/AuthEnable";
    auth_disable(pb::AuthDisableRequest) -> pb::AuthDisableResponse,
        "/etcdserverpb.Auth/AuthDisable";
    auth_status(pb::AuthStatusRequest) -> pb::AuthStatusResponse, "/etcdserverpb.Auth/AuthStatus";
    authenticate(pb::AuthenticateRequest) -> pb::AuthenticateResponse,
        "/etcdserverpb.Auth/Authenticate";
    user_add(pb::AuthUserAddRequest) -> pb::AuthUserAddResponse, "/etcdserverpb.Auth/UserAdd";
    user_get(pb::AuthUserGetRequest) -> pb::AuthUserGetResponse, "/etcdserverpb.Auth/UserGet";
    user_list(pb::AuthUserListRequest) -> pb::AuthUserListResponse, "/etcdserverpb.Auth/UserList";
    user_delete(pb::AuthUserDeleteRequest) -> pb::AuthUserDeleteResponse,
        "/etcdserverpb.Auth/UserDelete";
    user_change_password(pb::AuthUserChangePasswordRequest) -> pb::AuthUserChangePasswordResponse,
        "/etcdserverpb.Auth/UserChangePassword";
    user_grant_role(pb::AuthUserGrantRoleRequest) -> pb::AuthUserGrantRoleResponse,
        "/etcdserverpb.Auth/UserGrantRole";
    user_revoke_role(pb::AuthUserRevokeRoleRequest) -> pb::AuthUserRevokeRoleResponse,
        "/etcdserverpb.Auth/UserRevokeRole";
    role_add(pb::AuthRoleAddRequest) -> pb::AuthRoleAddResponse, "/etcdserverpb.Auth/RoleAdd";
    role_get(pb::AuthRoleGetRequest) -> pb::AuthRoleGetResponse, "/etcdserverpb.Auth/RoleGet";
    role_list(pb::AuthRoleListRequest) -> pb::AuthRoleListResponse, "/etcdserverpb.Auth/RoleList";
    role_delete(pb::AuthRoleDeleteRequest) -> pb::AuthRoleDeleteResponse,
        "/etcdserverpb.Auth/RoleDelete";
    role_grant_permission(pb::AuthRoleGrantPermissionRequest)
        -> pb::AuthRoleGrantPermissionResponse, "/etcdserverpb.Auth/RoleGrantPermission";
    role_revoke_permission(pb::AuthRoleRevokePermissionRequest)
        -> pb::AuthRoleRevokePermissionResponse, "/etcdserverpb.Auth/RoleRevokePermission";

    status(pb::StatusRequest) -> pb::StatusResponse, "/etcdserverpb.Maintenance/Status";
    alarm(pb::AlarmRequest) -> pb::AlarmResponse, "/etcdserverpb.Maintenance/Alarm";
    defragment(pb::DefragmentRequest) -> pb::DefragmentResponse,
        "/etcdserverpb.Maintenance/Defragment";
    hash_kv(pb::HashKvRequest) -> pb::HashKvResponse, "/etcdserverpb.Maintenance/HashKV";
    import(kontikipb::ImportRequest) -> kontikipb::ImportResponse, "/kontikipb.Maintenance/Import";
    top(kontikipb::TopRequest) -> kontikipb::TopResponse, "/kontikipb.Maintenance/Top";
    redundancy(pb::StatusRequest) -> kontikipb::RedundancyResponse,
        "/kontikipb.Maintenance/Redundancy";
    health(pb::StatusRequest) -> kontikipb::HealthResponse, "/kontikipb.Maintenance/Health";
    timeline(pb::StatusRequest) -> kontikipb::TimelineResponse, "/kontikipb.Maintenance/Timeline";
    archive_snapshot(kontikipb::ArchiveSnapshotRequest) -> kontikipb::TimelineResponse,
        "/kontikipb.Maintenance/ArchiveSnapshot";
    move_leader(pb::MoveLeaderRequest) -> pb::MoveLeaderResponse,
        "/etcdserverpb.Maintenance/MoveLeader";
    downgrade(pb::DowngradeRequest) -> pb::DowngradeResponse,
        "/etcdserverpb.Maintenance/Downgrade";
}

streams! {
    range_stream(pb::RangeRequest) -> pb::RangeStreamResponse, "/etcdserverpb.KV/RangeStream";
    snapshot(kontikipb::SnapshotRequest) -> pb::SnapshotResponse,
        "/etcdserverpb.Maintenance/Snapshot";
    snapshot_with_history(kontikipb::SnapshotRequest) -> pb::SnapshotResponse,
        "/kontikipb.Maintenance/SnapshotWithHistory";
    watch(pb::WatchRequest) -> pb::WatchResponse, "/etcdserverpb.Watch/Watch";
    lease_keep_alive(pb::LeaseKeepAliveRequest) -> pb::LeaseKeepAliveResponse,
        "/etcdserverpb.Lease/LeaseKeepAlive";
    observe(election::LeaderRequest) -> election::LeaderResponse,
        "/v3electionpb.Election/Observe";
}

exchanges! {
    watch_and_ask(pb::WatchRequest) -> pb::WatchResponse, "/etcdserverpb.Watch/Watch";
    keep_leases_alive(pb::LeaseKeepAliveRequest) -> pb::LeaseKeepAliveResponse,
        "/etcdserverpb.Lease/LeaseKeepAlive";
}
