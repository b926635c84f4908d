//! Clusters whose members have limited disks and memory.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use kontiki_store::{CompactRequest, Request};
use kontiki_test_support::{eventually, free_ports};
use tempfile::TempDir;

use super::limited_disk::LimitedDisk;
use crate::{
    ServerConfig, ServerOptions,
    server::{RunningServer, Server, StoreOrigin},
    state::service::Service,
};

/// Only ends a test that would otherwise hang.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// The settings and the disk of a member, which outlive its restarts.
pub(super) struct Member {
    pub(super) config: ServerConfig,
    pub(super) options: ServerOptions,
    pub(super) disk: Arc<LimitedDisk>,
    _dir: TempDir,
}

impl Member {
    pub(super) async fn start(&self) -> RunningServer {
        let config = self.config.clone();
        let options = self.options.clone();
        let start = Server::start_inner(config, options, self.disk.disk(), StoreOrigin::Found);
        Box::pin(start).await.unwrap()
    }
}

/// Starts `count` members, and waits until they are ready. `configure` adjusts each one first.
pub(super) async fn start_cluster(
    count: usize,
    configure: impl Fn(usize, &mut Member),
) -> (Vec<Member>, Vec<RunningServer>) {
    let ports = free_ports(count);
    let url = |index: usize| format!("http://127.0.0.1:{}", ports[index]);
    let peers: Vec<_> = (0..count).map(|index| format!("n{index}={}", url(index))).collect();
    let member = |index: usize| {
        let dir = tempfile::tempdir().unwrap();
        let config = ServerConfig {
            name: format!("n{index}"),
            listen_peer_urls: vec![url(index)],
            initial_advertise_peer_urls: vec![url(index)],
            // A server that lists only itself delays its first election.
            initial_cluster: if count == 1 { String::new() } else { peers.join(",") },
            ..ServerConfig::on_free_ports(&dir.path().join("data"))
        };
        let disk = LimitedDisk::new(1 << 40);
        let mut member = Member { config, options: ServerOptions::default(), disk, _dir: dir };
        configure(index, &mut member);
        member
    };
    let members: Vec<_> = (0..count).map(member).collect();
    let servers = join_all(members.iter().map(Member::start)).await;
    for server in &servers {
        assert!(server.ready().await);
    }
    (members, servers)
}

pub(super) async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    eventually(what, TIMEOUT, async || condition().await.then_some(())).await;
}

/// Proposes an idempotent request until it succeeds.
pub(super) async fn commit(service: &Service, request: &Request) {
    until("a write", async || service.propose(request.encode()).await.is_ok()).await;
}

/// Compacts the store at its current revision, and returns that revision.
pub(super) async fn compact(service: &Service) -> i64 {
    let revision = service.store.revision();
    let request = Request::Compact(CompactRequest { revision, physical: false });
    until("the compaction", async || {
        drop(service.propose(request.encode()).await);
        service.store.compact_revision() == revision
    })
    .await;
    revision
}
