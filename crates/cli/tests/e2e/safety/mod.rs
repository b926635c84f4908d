//! Authorization, readiness, locks and leases on members that are stale, joining or partitioned.

mod auth;
mod client;
mod deadlines;
mod expired_tokens;
mod leases;
mod locks;
mod readiness;
mod tokens;

use crate::servers::{Links, Servers};
use client::{Api, http_get};

/// For scenarios that an election on a busy machine would disrupt.
const STABLE_LEADER: &str = "--election-timeout=2000";

/// Starts three members with extra flags.
async fn cluster(flags: &[&str]) -> Servers {
    let mut servers = Servers::unstarted();
    start(&mut servers, flags).await;
    servers
}

/// Like [`cluster`], with peer links that can be cut.
async fn proxied_cluster(flags: &[&str]) -> (Servers, Links) {
    let links = Links::default();
    let mut servers = Servers::unstarted_behind(&links).await;
    start(&mut servers, flags).await;
    (servers, links)
}

async fn start(servers: &mut Servers, flags: &[&str]) {
    flags.iter().for_each(|flag| servers.set_flag(flag));
    servers.start_all().await;
}

/// The first sample of a metric.
async fn metric(servers: &Servers, index: usize, name: &str) -> Option<u64> {
    let text = http_get(servers, index, "/metrics").await?;
    text.lines().find(|line| line.starts_with(name))?.rsplit(' ').next()?.parse().ok()
}

/// Partitions a member from the other two.
fn isolate(links: &Links, index: usize) {
    for other in [(index + 1) % 3, (index + 2) % 3] {
        links.cut(index, other);
        links.cut(other, index);
    }
}

/// Enables authentication with the users `root` and `app`, whose passwords are their names. `app`
/// may use the keys under `app/`. Returns a client for `root`.
async fn enable_auth(api: &Api) -> Api {
    let mut client = api.etcd().await;
    client.role_add("app").await.unwrap();
    client
        .role_grant_permission("app", etcd_client::Permission::read_write("app/").with_prefix())
        .await
        .unwrap();
    for name in ["root", "app"] {
        client.user_add(name, name, None).await.unwrap();
        client.user_grant_role(name, name).await.unwrap();
    }
    client.auth_enable().await.unwrap();
    api.login("root", "root").await.unwrap()
}
