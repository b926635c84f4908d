//! Users and roles, through an unmodified etcd client.

use std::{path::Path, time::Duration};

use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, Error, GetOptions, Permission, Txn, TxnOp,
    WatchOptions,
};
use kontiki_server::{JwtOptions, Server, ServerOptions, proto::etcdserverpb as pb};
use tokio::time;

use crate::harness::{Cluster, TIMEOUT, runtime};

fn told<T>(result: Result<T, Error>) -> String {
    match result.err().expect("the request is rejected") {
        Error::GRpcStatus(status) => status.message().replace("etcdserver: ", ""),
        other => other.to_string(),
    }
}

async fn connect(
    cluster: &Cluster,
    at: usize,
    name: &str,
    password: &str,
) -> Result<Client, Error> {
    let options = ConnectOptions::new().with_user(name, password);
    Client::connect([cluster.endpoint(at)], Some(options)).await
}

/// Creates the users root and ann. The latter has full access under `ann/`, and can read `news`.
async fn set_up(cluster: &Cluster) -> Client {
    let mut root = Client::connect([cluster.endpoint(0)], None).await.expect("a connection");
    assert_eq!(told(root.auth_enable().await), "root user does not exist");
    root.user_add("root", "r", None).await.expect("a user");
    assert_eq!(told(root.auth_enable().await), "root user does not have root role");
    root.user_grant_role("root", "root").await.expect("a role");
    root.user_add("ann", "a", None).await.expect("a user");
    root.role_add("writer").await.expect("a role");
    for permission in [Permission::read_write("ann/").with_prefix(), Permission::read("news")] {
        root.role_grant_permission("writer", permission).await.expect("a permission");
    }
    root.user_grant_role("ann", "writer").await.expect("a role");
    root.auth_enable().await.expect("root can log in now");
    connect(cluster, 0, "root", "r").await.expect("a connection")
}

#[test]
fn role_permissions_are_enforced_on_every_server() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(3).await;
        let mut root = set_up(&cluster).await;
        let mut nobody = Client::connect([cluster.endpoint(1)], None).await.unwrap();
        assert_eq!(told(nobody.get("news", None).await), "user name is empty");
        let wrong = connect(&cluster, 1, "ann", "b").await.map(drop);
        assert_eq!(told(wrong), "authentication failed, invalid user ID or password");

        let mut ann = connect(&cluster, 1, "ann", "a").await.unwrap();
        ann.put("ann/1", "v", None).await.unwrap();
        ann.get("ann/", Some(GetOptions::new().with_prefix())).await.unwrap();
        ann.get("news", None).await.unwrap();
        assert_eq!(told(ann.put("news", "v", None).await), "permission denied");
        assert_eq!(told(ann.get("bob/1", None).await), "permission denied");
        let all = GetOptions::new().with_all_keys();
        assert_eq!(told(ann.get("", Some(all)).await), "permission denied");
        let nested = Txn::new().and_then([TxnOp::put("bob/1", "v", None)]);
        let txn = Txn::new()
            .when([Compare::version("ann/1", CompareOp::Equal, 1)])
            .and_then([TxnOp::txn(nested)]);
        assert_eq!(told(ann.txn(txn).await), "permission denied");
        assert_eq!(told(ann.user_list().await), "permission denied");
        ann.user_get("ann").await.unwrap();
        ann.role_get("writer").await.unwrap();
        assert_eq!(told(ann.role_get("root").await), "permission denied");

        // A revoked permission is enforced on all servers immediately.
        root.role_revoke_permission("writer", "news", None).await.unwrap();
        assert_eq!(told(ann.get("news", None).await), "permission denied");
        root.user_change_password("ann", "b").await.unwrap();
        assert_eq!(told(ann.get("ann/1", None).await), "invalid auth token");
        assert_eq!(told(root.user_delete("root").await), "invalid auth management");

        // Users and roles are stored, and survive a restart.
        drop((ann, nobody));
        cluster.stop(2).await;
        cluster.launch(2).await;
        cluster.ready(2).await;
        let mut ann = connect(&cluster, 2, "ann", "b").await.unwrap();
        assert_eq!(ann.get("ann/1", None).await.unwrap().kvs().len(), 1);
        root.auth_disable().await.unwrap();
        let mut anybody = Client::connect([cluster.endpoint(0)], None).await.unwrap();
        let all = GetOptions::new().with_all_keys();
        let keys = anybody.get("", Some(all)).await.unwrap();
        assert_eq!(keys.kvs().len(), 1, "users and roles do not count as keys");
        cluster.stop_all().await;
    });
}

/// A server that has only the public key accepts tokens that another has signed.
#[test]
fn jwt_tokens_are_issued_if_keys_are_configured() {
    runtime().block_on(async {
        let cluster = Cluster::configured(2, |_| {});
        let key = |name: &str| Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name);
        let mut servers = Vec::new();
        // The first server derives the public key that the second one is given.
        for private_key_file in [Some(key("jwt-sec1.key")), None] {
            let mut jwt = JwtOptions::default();
            jwt.sign_method = "ES256".to_owned();
            jwt.public_key_file = private_key_file.is_none().then(|| key("jwt.pub"));
            jwt.private_key_file = private_key_file;
            let mut options = ServerOptions::default();
            options.jwt = Some(jwt);
            let config = cluster.config(servers.len());
            servers.push(Server::start_with(config, options).await.unwrap());
        }
        let mut endpoints = Vec::new();
        for server in &servers {
            assert!(time::timeout(TIMEOUT, server.ready()).await.unwrap());
            endpoints.push(server.client_addresses()[0].to_string());
        }
        let as_user = async |at: usize, name: &str, password: &str| {
            let options = ConnectOptions::new().with_user(name, password);
            Client::connect([&endpoints[at]], Some(options)).await
        };
        let mut root = Client::connect([&endpoints[0]], None).await.unwrap();
        for name in ["root", "ann"] {
            root.user_add(name, "r", None).await.unwrap();
            root.user_grant_role(name, "root").await.unwrap();
        }
        root.auth_enable().await.unwrap();
        let refused = told(as_user(1, "ann", "r").await.map(drop));
        assert_eq!(refused, "auth: token signing attempted with verify-only key");

        let mut http =
            crate::harness::client::Client::connect(servers[0].client_addresses()[0]).await;
        let ann = pb::AuthenticateRequest { name: "ann".to_owned(), password: "r".to_owned() };
        let answer: pb::AuthenticateResponse = http.ask("Auth/Authenticate", ann).await.unwrap();
        assert_eq!(answer.token.split('.').count(), 3, "{}", answer.token);
        let token: &'static str = answer.token.leak();
        let mut other =
            crate::harness::client::Client::connect(servers[1].client_addresses()[0]).await;
        let mut list = async || -> Result<pb::AuthUserListResponse, _> {
            let path = "/etcdserverpb.Auth/UserList";
            other.call_with_metadata(("token", token), path, pb::AuthUserListRequest {}).await
        };
        list().await.unwrap();
        // In etcd, any change to users or roles would invalidate the token.
        let mut root = as_user(0, "root", "r").await.unwrap();
        root.role_add("reader").await.unwrap();
        list().await.unwrap();
        root.user_change_password("ann", "new").await.unwrap();
        let refused = list().await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: revision of auth store is old");
        for server in servers {
            server.shutdown().await.unwrap();
        }
    });
}

/// Enabling it would lock out all users.
#[test]
fn authentication_cannot_be_enabled_while_root_cannot_log_in() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(1).await;
        let mut client = Client::connect([cluster.endpoint(0)], None).await.unwrap();
        let options = etcd_client::UserAddOptions::new().with_no_pwd();
        client.user_add("root", "", Some(options)).await.unwrap();
        client.user_grant_role("root", "root").await.unwrap();
        let refused = told(client.auth_enable().await);
        assert!(refused.contains("root has no password"), "{refused}");
        client.put("k", "v", None).await.unwrap();
        cluster.stop_all().await;
    });
}

#[test]
fn watchers_are_canceled_when_their_permission_is_revoked() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(1).await;
        let mut root = set_up(&cluster).await;
        let mut ann = connect(&cluster, 0, "ann", "a").await.unwrap();
        let options = WatchOptions::new().with_prefix();
        let mut refused = ann.watch("bob/", Some(options)).await.unwrap();
        root.put("bob/1", "1", None).await.unwrap();
        let told = time::timeout(Duration::from_millis(200), refused.message()).await;
        let told = told.ok().and_then(|told| told.unwrap());
        assert!(
            told.is_none_or(|told| told.events().is_empty()),
            "the watcher received events without permission"
        );
        let mut watching = ann.watch("news", None).await.unwrap();
        root.put("news", "1", None).await.unwrap();
        let mut next =
            async || time::timeout(TIMEOUT, watching.message()).await.unwrap().unwrap().unwrap();
        while next().await.events().is_empty() {} // the first response confirms the watcher
        root.role_revoke_permission("writer", "news", None).await.unwrap();
        let end = next().await;
        assert!(end.canceled(), "{end:?}");
        assert!(end.cancel_reason().ends_with("permission denied"), "{end:?}");
        root.put("news", "2", None).await.unwrap();
        let more = time::timeout(Duration::from_millis(200), watching.message()).await;
        assert!(more.is_err(), "{more:?}");
        cluster.stop_all().await;
    });
}

#[test]
fn passwords_have_up_to_72_bytes_and_the_root_role_covers_all_keys() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let mut client = Client::connect([cluster.endpoint(0)], None).await.unwrap();
        client.user_add("fits", "x".repeat(72), None).await.unwrap();
        assert!(client.user_add("long", "x".repeat(73), None).await.is_err());
        client.role_add("root").await.unwrap();
        let permissions = client.role_get("root").await.unwrap().permissions();
        assert!(matches!(&permissions[..], [all] if all.get_type() == 2 && all.key().is_empty()));
    });
}
