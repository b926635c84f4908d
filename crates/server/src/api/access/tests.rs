//! The authorization matrix. Every API method must have a row.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time,
};
use tonic::Code;

use super::*;
use crate::{
    RunningServer, Server, ServerConfig, ServerOptions,
    api::{
        auth::{change, hash},
        http::gateway,
        routes,
    },
    net::grpc::{self, Call},
    proto::{API, StreamingRpc, authpb::User, etcdserverpb as pb},
    state::auth::spans::Spans,
    status::Failure,
};

/// The privilege required to call a method with an empty message.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Privilege {
    Everybody,
    /// Any authenticated user.
    Users,
    /// The root role, or key permissions that the test's regular user lacks.
    Root,
}

use Privilege::{Everybody, Root, Users};

const ROWS: &[(&str, &[(&str, Privilege)])] = &[
    (
        "etcdserverpb.Auth",
        &[
            ("AuthDisable", Root),
            ("AuthEnable", Root),
            ("AuthStatus", Everybody),
            ("Authenticate", Everybody),
            ("RoleAdd", Root),
            ("RoleDelete", Root),
            ("RoleGet", Root),
            ("RoleGrantPermission", Root),
            ("RoleList", Root),
            ("RoleRevokePermission", Root),
            ("UserAdd", Root),
            ("UserChangePassword", Root),
            ("UserDelete", Root),
            ("UserGet", Root),
            ("UserGrantRole", Root),
            ("UserList", Root),
            ("UserRevokeRole", Root),
        ],
    ),
    (
        "etcdserverpb.Cluster",
        &[
            ("MemberAdd", Root),
            ("MemberList", Users),
            ("MemberPromote", Root),
            ("MemberRemove", Root),
            ("MemberUpdate", Root),
        ],
    ),
    (
        "etcdserverpb.KV",
        &[
            ("Compact", Root),
            ("DeleteRange", Root),
            ("Put", Root),
            ("Range", Root),
            ("RangeStream", Root),
            ("Txn", Users),
        ],
    ),
    (
        "etcdserverpb.Lease",
        &[
            ("LeaseGrant", Users),
            ("LeaseKeepAlive", Users),
            ("LeaseLeases", Users),
            ("LeaseRevoke", Users),
            ("LeaseTimeToLive", Users),
        ],
    ),
    (
        "etcdserverpb.Maintenance",
        &[
            ("Alarm", Users),
            ("Defragment", Root),
            ("Downgrade", Root),
            ("Hash", Root),
            ("HashKV", Root),
            ("MoveLeader", Root),
            ("Snapshot", Root),
            ("Status", Users),
        ],
    ),
    // Each watcher is authorized separately. See
    // `watchers_are_canceled_when_their_permission_is_revoked`.
    ("etcdserverpb.Watch", &[("Watch", Everybody)]),
    (
        "v3electionpb.Election",
        &[
            ("Campaign", Root),
            ("Leader", Root),
            ("Observe", Root),
            ("Proclaim", Root),
            ("Resign", Root),
        ],
    ),
    ("v3lockpb.Lock", &[("Lock", Root), ("Unlock", Root)]),
];

/// Calls a method with an empty message. Returns `None` if no response arrives in time.
async fn call(server: &RunningServer, caller: &Caller, path: &str) -> Option<Result<(), Failure>> {
    let service = &server.service;
    let share = Arc::new(service.clients.share());
    let message = Call::Messages(vec![Bytes::new()]);
    let Some(rpc) = StreamingRpc::from_path(path) else {
        let answer =
            routes::unary(service, caller, &share, routes::unary_rpc(path).unwrap(), message);
        // `Lock` blocks behind the earlier `Campaign`, because both use the empty name.
        let timeout = Duration::from_secs(if path.ends_with("/Lock") { 1 } else { 60 });
        return time::timeout(timeout, answer).await.ok().map(|answer| answer.map(drop));
    };
    let (answers, mut answered) = grpc::answers();
    let (service, caller) = (Arc::clone(service), caller.clone());
    let client = routes::Client { service, caller, share, needs_leader: false };
    tokio::spawn(client.stream(rpc, path.to_owned(), message, answers));
    let first = time::timeout(Duration::from_millis(100), answered.recv()).await.ok()??;
    Some(first.map(drop).map_err(Failure))
}

async fn add_user(server: &RunningServer, name: &str, roles: &[&str]) -> Caller {
    let service = &server.service;
    let password = hash(service, "secret".to_owned(), "").await.unwrap();
    let roles: Vec<String> = roles.iter().map(|&role| role.to_owned()).collect();
    let permit =
        admit(service, &Caller::default(), &pb::AuthUserAddRequest::default()).await.unwrap();
    change(service, &permit, |table| {
        let (name, password, roles) = (name.to_owned().into(), password.clone(), roles.clone());
        table.users.push(User { name, password, roles, options: None });
        Ok(())
    })
    .await
    .unwrap();
    Caller { common_name: Some(name.into()), ..Caller::default() }
}

/// Starts a server with authentication enabled and two users: root, and ann without roles.
async fn start(dir: &tempfile::TempDir) -> (RunningServer, Caller, Caller) {
    start_with(dir, ServerOptions::default()).await
}

async fn start_with(
    dir: &tempfile::TempDir,
    options: ServerOptions,
) -> (RunningServer, Caller, Caller) {
    let config = ServerConfig {
        data_dir: dir.path().to_owned(),
        listen_client_urls: vec!["http://127.0.0.1:0".into()],
        listen_peer_urls: vec!["http://127.0.0.1:0".into()],
        heartbeat_interval: Duration::from_millis(10),
        election_timeout: Duration::from_millis(50),
        ..ServerConfig::default()
    };
    let server = Server::start_with(config, options).await.unwrap();
    assert!(server.ready().await);
    let root = add_user(&server, "root", &["root"]).await;
    let user = add_user(&server, "ann", &[]).await;
    call(&server, &root, "/etcdserverpb.Auth/AuthEnable").await.unwrap().unwrap();
    (server, root, user)
}

/// Whether a caller has the required privilege.
fn is_permitted(who: Privilege, required: Privilege) -> bool {
    match required {
        Everybody => true,
        Users => who != Everybody,
        Root => who == Root,
    }
}

#[tokio::test]
async fn each_method_requires_its_permission() {
    let names: Vec<_> =
        ROWS.iter().map(|(it, rows)| (*it, rows.iter().map(|row| row.0).collect())).collect();
    let all: Vec<(&str, Vec<&str>)> = API.iter().map(|(it, all)| (*it, all.to_vec())).collect();
    assert_eq!(names, all);

    let dir = tempfile::tempdir().unwrap();
    let (server, root, user) = start(&dir).await;
    let own = [
        "/kontikipb.Cluster/MemberReplace",
        "/kontikipb.Cluster/WitnessAdd",
        "/kontikipb.Maintenance/ArchiveSnapshot",
        "/kontikipb.Maintenance/Import",
        "/kontikipb.Maintenance/Top",
    ];
    let mut paths = own.map(|path| (path.to_owned(), Root)).to_vec();
    paths.push(("/kontikipb.Maintenance/Redundancy".to_owned(), Users));
    paths.push(("/kontikipb.Maintenance/Health".to_owned(), Users));
    paths.push(("/kontikipb.Maintenance/Timeline".to_owned(), Users));
    for (service, rows) in ROWS {
        paths.extend(rows.iter().map(|(name, required)| (format!("/{service}/{name}"), *required)));
    }
    paths.retain(|(path, _)| !path.ends_with("/AuthDisable"));
    paths.push(("/etcdserverpb.Auth/AuthDisable".to_owned(), Root)); // must run last
    let nameless = Caller { has_nameless_certificate: true, ..Caller::default() };
    let unknown = Caller { common_name: Some("nobody".into()), ..Caller::default() };
    for (path, required) in paths {
        // A certificate without a user adds only the list of alarms.
        for caller in [&nameless, &unknown] {
            let is_refused = matches!(call(&server, caller, &path).await, Some(Err(Failure(status)))
                if status.code() == Code::PermissionDenied || status.message().ends_with("name is empty"));
            assert_eq!(!is_refused, required == Everybody || path.ends_with("/Alarm"), "{path}");
        }
        for (caller, who) in
            [(Caller::default(), Everybody), (user.clone(), Users), (root.clone(), Root)]
        {
            let code = match call(&server, &caller, &path).await {
                Some(Err(Failure(status)))
                    if who == Everybody && status.message().ends_with("user name is empty") =>
                {
                    Some(Code::Unauthenticated)
                }
                Some(Err(Failure(status))) => Some(status.code()),
                _ => None,
            };
            let is_refused = matches!(code, Some(Code::Unauthenticated | Code::PermissionDenied));
            assert_eq!(!is_refused, is_permitted(who, required), "{path} by {who:?}: {code:?}");
        }
    }
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn remote_clients_can_be_rejected_while_authentication_is_disabled() {
    for is_required in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let options =
            ServerOptions { requires_auth_for_remote_clients: is_required, ..Default::default() };
        let (server, root, _) = start_with(&dir, options).await;
        let is_served = async |address: &str| {
            let caller = Caller { address: Some(address.parse().unwrap()), ..root.clone() };
            let read = admit(&server.service, &caller, &pb::RangeRequest::default()).await;
            let write = admit(&server.service, &caller, &pb::PutRequest::default()).await;
            assert_eq!(read.is_ok(), write.is_ok());
            read.is_ok()
        };
        assert!(server.is_auth_enabled() && is_served("192.0.2.1:1").await);
        call(&server, &root, "/etcdserverpb.Auth/AuthDisable").await.unwrap().unwrap();
        assert_eq!(is_served("192.0.2.1:1").await, !is_required);
        for local in ["127.0.0.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
            assert!(is_served(local).await, "{local}");
        }
        server.shutdown().await.unwrap();
    }
}

/// Returns the HTTP response received before a timeout, since some paths stream or block.
async fn post(server: &RunningServer, token: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(server.client_addresses()[0]).await.unwrap();
    let request = format!(
        "POST /v3{path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
         authorization: {token}\r\ncontent-length: 2\r\n\r\n{{}}"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    let is_short =
        ["/lock/lock", "/election/campaign", "/watch", "/lease/keepalive", "/election/observe"]
            .contains(&path);
    let timeout = if is_short { Duration::from_millis(500) } else { Duration::from_secs(60) };
    let read = async { while 0 < stream.read_buf(&mut answer).await.unwrap() {} };
    assert!(time::timeout(timeout, read).await.is_ok() || is_short, "{path} has not responded");
    String::from_utf8(answer).unwrap()
}

#[tokio::test]
async fn each_json_api_path_requires_the_permission_of_its_method() {
    let dir = tempfile::tempdir().unwrap();
    let (server, ..) = start(&dir).await;
    let mut tokens = Vec::new();
    for (name, who) in [("", Everybody), ("ann", Users), ("root", Root)] {
        let state = server.service.auth.state();
        let token = (who != Everybody)
            .then(|| server.service.auth.tokens.issue(&server.service.env, &state, name));
        tokens.push((token.transpose().unwrap().unwrap_or_default(), who));
    }
    for (path, method) in gateway::PATHS.iter().filter(|(path, _)| *path != "/auth/disable") {
        let (service, name) = method.rsplit_once('.').unwrap();
        let rows = ROWS.iter().find(|(known, _)| *known == service).unwrap().1;
        let required = rows.iter().find(|(known, _)| *known == name).unwrap().1;
        for (token, who) in &tokens {
            let answer = post(&server, token, path).await;
            // `UserAdd` also returns this error for an empty request.
            let is_unknown = *who == Everybody && answer.contains("user name is empty");
            let refusals = ["permission denied", "invalid auth token"];
            let is_refused = is_unknown || refusals.iter().any(|refusal| answer.contains(refusal));
            assert_eq!(!is_refused, is_permitted(*who, required), "{path} by {who:?}: {answer}");
        }
    }
    server.shutdown().await.unwrap();
}

/// Covers nested operations and implicit accesses, the subjects of two security advisories in 2026.
#[test]
fn a_transaction_requires_permission_for_every_key_it_accesses() {
    let put = |key: &'static str| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
            key: key.into(),
            prev_kv: true,
            lease: 7,
            ..Default::default()
        })),
    };
    let nested = pb::TxnRequest { failure: vec![put("b")], ..Default::default() };
    let compare = pb::Compare { key: "c".into(), range_end: "d".into(), ..Default::default() };
    let nested = pb::RequestOp { request: Some(pb::request_op::Request::RequestTxn(nested)) };
    let txn = pb::TxnRequest { compare: vec![compare], success: vec![nested], failure: vec![] };
    let needs = txn.needs().all;
    let [b, c, d, single] = ["b", "c", "d", ""].map(Bytes::from);
    for need in
        [Need::read(&c, &d), Need::write(&b, &single), Need::read(&b, &single), Need::WriteLease(7)]
    {
        assert!(needs.contains(&need), "{need:?}: {needs:?}");
    }
    let all = pb::WatchCreateRequest { range_end: "\0".into(), ..Default::default() };
    let spans = Spans::new([(&"a".into(), &"z".into())].into_iter());
    assert!(!spans.cover(&all.key, &all.range_end));
}
