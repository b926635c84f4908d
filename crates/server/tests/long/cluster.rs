//! In-process clusters, tested with etcd clients.

use std::collections::BTreeSet;

use etcd_client::{
    Compare, CompareOp, DeleteOptions, GetOptions, PutOptions, SortOrder, SortTarget, Txn, TxnOp,
    TxnOpResponse,
};
use kontiki_server::{
    Server, ServerConfig, ServerOptions, StartError,
    proto::etcdserverpb::{self as pb, downgrade_request::DowngradeAction},
};
use kontiki_test_support::incompressible;
use tonic::{Code, Streaming, transport::Endpoint};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
    health_client::HealthClient,
};

use crate::harness::{Cluster, eventually};

/// Runs a test on the runtime that servers are designed for.
fn run(story: impl Future<Output = ()>) {
    crate::harness::runtime().block_on(story);
}

async fn etcd_client(endpoint: String) -> etcd_client::Client {
    etcd_client::Client::connect([endpoint], None).await.expect("the server listens")
}

/// The code and message of a call that must fail.
fn refusal<T: std::fmt::Debug>(answer: Result<T, etcd_client::Error>) -> (Code, String) {
    match answer.expect_err("the request is rejected") {
        etcd_client::Error::GRpcStatus(status) => {
            (Code::from(i32::from(status.code())), status.message().to_owned())
        }
        other => panic!("no status: {other}"),
    }
}

#[test]
fn an_unmodified_etcd_client_works() {
    let story = async |servers: usize| {
        let mut cluster = Cluster::start(servers).await;
        let endpoints: Vec<_> = (0..servers).map(|at| cluster.endpoint(at)).collect();
        let mut client = etcd_client::Client::connect(endpoints, None).await.unwrap();

        for (key, value) in [("k/1", "one"), ("k/2", "two"), ("k/3", "three"), ("m", "other")] {
            client.put(key, value, None).await.unwrap();
        }
        let answer = client.put("k/1", "uno", Some(PutOptions::new().with_prev_key())).await;
        assert_eq!(answer.unwrap().prev_key().unwrap().value_str().unwrap(), "one");

        let options = GetOptions::new()
            .with_prefix()
            .with_sort(SortTarget::Value, SortOrder::Descend)
            .with_limit(2);
        let answer = client.get("k/", Some(options)).await.unwrap();
        let values: Vec<_> = answer.kvs().iter().map(|kv| kv.value_str().unwrap()).collect();
        assert_eq!((values, answer.count(), answer.more()), (vec!["uno", "two"], 3, true));

        let txn = Txn::new()
            .when([Compare::value("k/1", CompareOp::Equal, "uno")])
            .and_then([TxnOp::put("k/1", "eins", None), TxnOp::get("k/1", None)]);
        let answer = client.txn(txn).await.unwrap();
        assert!(answer.succeeded());
        let responses = answer.op_responses();
        let TxnOpResponse::Get(got) = &responses[1] else { panic!("{responses:?}") };
        assert_eq!(got.kvs()[0].value_str().unwrap(), "eins");

        let deleted = client.delete("k/", Some(DeleteOptions::new().with_prefix())).await.unwrap();
        assert_eq!(deleted.deleted(), 3);
        let revision = deleted.header().unwrap().revision();
        client.compact(revision, None).await.unwrap();
        let old = client.get("k/1", Some(GetOptions::new().with_revision(revision - 1))).await;
        let (code, message) = refusal(old);
        assert_eq!(code, Code::OutOfRange);
        assert_eq!(message, "etcdserver: mvcc: required revision has been compacted");

        cluster.stop_all().await;
    };
    run(story(1));
    run(story(3));
}

#[test]
fn an_enabled_downgrade_lasts_until_it_is_cancelled() {
    run(async {
        let cluster = Cluster::configured(1, |_| {});
        let start = async |feature_level_max| {
            let mut options = ServerOptions::default();
            options.feature_level_max = feature_level_max;
            let server = Server::start_with(cluster.config(0), options).await.unwrap();
            assert!(server.ready().await);
            let client =
                crate::harness::client::Client::connect(server.client_addresses()[0]).await;
            (server, client)
        };
        let ask = async |client: &mut crate::harness::client::Client,
                         action: DowngradeAction,
                         to: &str| {
            let request = pb::DowngradeRequest { action: action.into(), version: to.to_owned() };
            let answer: Result<pb::DowngradeResponse, _> =
                client.ask("Maintenance/Downgrade", request).await;
            answer.map(|answer| answer.version).map_err(|(_, why)| why.replace("etcdserver: ", ""))
        };
        let refused = |why: &str| Err(why.to_owned());
        use DowngradeAction::{Cancel, Enable, Validate};

        let (server, mut client) = start(Some(6)).await;
        let wrong = ask(&mut client, Validate, "3.4").await;
        assert_eq!(wrong, refused("invalid downgrade target version"));
        assert_eq!(ask(&mut client, Cancel, "").await, refused("no inflight downgrade job"));
        assert_eq!(ask(&mut client, Validate, "3.5").await, Ok("3.6".to_owned()));
        assert_eq!(ask(&mut client, Enable, "3.5").await, Ok("3.6".to_owned()));
        let again = ask(&mut client, Enable, "3.5").await;
        assert_eq!(again, refused("cluster has a downgrade job in progress"));
        server.shutdown().await.unwrap();

        let (server, mut client) = start(None).await;
        let status: pb::StatusResponse =
            client.ask("Maintenance/Status", pb::StatusRequest {}).await.unwrap();
        let info = status.downgrade_info.unwrap();
        assert_eq!((info.enabled, info.target_version.as_str()), (true, "3.5.0"));
        ask(&mut client, Cancel, "").await.unwrap();
        // The level now rises beyond that of the previous release.
        let refusal =
            eventually("the level rises", async || ask(&mut client, Validate, "3.5").await.err())
                .await;
        assert!(refusal.starts_with("not capable: cannot downgrade"), "{refusal}");
        server.shutdown().await.unwrap();
    });
}

/// Compaction retains the tombstones of the current revision, which are as large as these keys.
#[test]
fn writes_resume_after_deleting_keys_without_values_at_the_quota() {
    run(async {
        let cluster = Cluster::configured(1, |_| {});
        let mut options = ServerOptions::default();
        options.quota_bytes = Some(20_000);
        let server = Server::start_with(cluster.config(0), options).await.unwrap();
        assert!(server.ready().await);
        let mut client = etcd_client(server.client_addresses()[0].to_string()).await;
        let mut count = 0;
        while client.put(format!("k{count:0999}"), "", None).await.is_ok() {
            count += 1;
        }
        assert_eq!(count, 20);
        let deleted = client.delete("k", Some(DeleteOptions::new().with_prefix())).await.unwrap();
        client.compact(deleted.header().unwrap().revision(), None).await.unwrap();
        eventually("writes resume", async || client.put("k", "v", None).await.ok()).await;
        server.shutdown().await.unwrap();
    });
}

#[test]
fn a_quota_leaves_capacity_for_deletions_and_compaction() {
    run(async {
        let cluster = Cluster::configured(1, |_| {});
        let mut options = ServerOptions::default();
        options.quota_bytes = Some(1 << 20);
        let server = Server::start_with(cluster.config(0), options).await.unwrap();
        assert!(server.ready().await);
        let mut client = etcd_client(server.client_addresses()[0].to_string()).await;
        let value = incompressible(100_000).into_bytes();
        let mut puts = tokio::task::JoinSet::new();
        for number in 0..40 {
            let (mut client, value) = (client.clone(), value.clone());
            puts.spawn(async move { client.put(format!("k{number}"), value, None).await.is_ok() });
        }
        let taken = puts.join_all().await.into_iter().filter(|is_taken| *is_taken).count();
        assert!((1..=11).contains(&taken), "{taken} puts at once");
        let (code, message) = eventually("the quota is reached", async || {
            let put = client.put("k", value.clone(), None).await;
            put.is_err().then(|| refusal(put))
        })
        .await;
        assert_eq!(code, Code::ResourceExhausted);
        assert_eq!(message, "etcdserver: mvcc: database space exceeded");
        let status = client.maintenance_client().status().await.unwrap();
        assert!(status.db_size() < 10 << 20, "{}", status.db_size());
        let all = DeleteOptions::new().with_prefix();
        let deleted = client.delete("k", Some(all)).await.unwrap();
        let revision = deleted.header().unwrap().revision();
        client.compact(revision, None).await.unwrap();
        eventually("space is available", async || client.put("k", "v", None).await.ok()).await;
        server.shutdown().await.unwrap();
    });
}

#[test]
fn inapplicable_requests_return_an_error() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let mut client = etcd_client(cluster.endpoint(0)).await;
        // On this error, etcd clients that have a password continue without authentication.
        let (code, message) =
            refusal(client.auth_client().authenticate("u".into(), "p".into()).await);
        assert_eq!(code, Code::FailedPrecondition);
        assert_eq!(message, "etcdserver: authentication is not enabled");

        let mut maintenance = client.maintenance_client();
        assert!(maintenance.defragment().await.unwrap().header().is_none());
        // The connection is still usable.
        client.put("k", "v", None).await.unwrap();
        cluster.stop_all().await;
    });
}

#[test]
fn every_server_accepts_writes_and_reads_all_acknowledged_writes() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let mut clients = Vec::new();
        for at in 0..3 {
            clients.push(etcd_client(cluster.endpoint(at)).await);
        }
        for round in 0..10 {
            for writer in 0..3 {
                let value = format!("{round} by {writer}");
                let put = clients[writer].put("k", value.clone(), None).await.unwrap();
                for reader in &mut clients {
                    let got = reader.get("k", None).await.unwrap();
                    assert_eq!(got.kvs()[0].value_str().unwrap(), value);
                    assert_eq!(got.header().unwrap().revision(), put.header().unwrap().revision());
                }
            }
        }
        cluster.stop_all().await;
    });
}

#[test]
fn the_servers_agree_on_the_membership() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let mut lists = Vec::new();
        for at in 0..3 {
            let mut client = cluster.client(at).await;
            // Each server announces its client URLs soon after it starts.
            let list = eventually("all members have announced their client URLs", async || {
                let list = client.member_list().await.unwrap();
                list.members.iter().all(|m| !m.client_ur_ls.is_empty()).then_some(list)
            });
            lists.push(list.await);
        }
        let header = |at: usize| lists[at].header.unwrap();
        let names: Vec<_> = lists[0].members.iter().map(|member| member.name.as_str()).collect();
        assert_eq!(names, ["n1", "n2", "n3"]);
        assert_eq!(header(0).revision, 0, "as in etcd");
        for (at, list) in lists.iter().enumerate() {
            assert_eq!(list.members, lists[0].members);
            assert_eq!(header(at).cluster_id, header(0).cluster_id);
            let me = &list.members[at];
            assert_eq!(header(at).member_id, me.id);
            assert_eq!(me.client_ur_ls, [format!("http://{}", cluster.endpoint(at))]);
            assert!(me.peer_ur_ls[0].starts_with("http://127.0.0.1:") && !me.is_learner);
        }
        let ids: BTreeSet<u64> = lists[0].members.iter().map(|member| member.id).collect();
        assert_eq!(ids.len(), 3);

        let mut leaders = BTreeSet::new();
        for (at, list) in lists.iter().enumerate() {
            let status = cluster.client(at).await.status().await.unwrap();
            leaders.insert(status.leader);
            assert_eq!(status.version, "3.6.0");
            assert_eq!(status.header.unwrap().member_id, list.members[at].id);
            assert_eq!(status.header.unwrap().revision, 1);
            assert_eq!(status.raft_term, status.header.unwrap().raft_term);
            assert!(1 <= status.raft_applied_index);
            assert!(status.raft_applied_index <= status.raft_index);
            assert!(0 < status.db_size && !status.is_learner && status.errors.is_empty());
            assert_eq!(cluster.client(at).await.health("").await.unwrap(), 1);
        }
        assert_eq!(leaders.len(), 1);
        assert!(ids.contains(leaders.first().unwrap()));
        cluster.stop_all().await;
    });
}

#[test]
fn servers_with_the_same_data_have_the_same_hash() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        for value in ["1", "2", "3"] {
            let put = pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
            cluster.client(0).await.put(put).await.unwrap();
        }
        let mut hashes = BTreeSet::new();
        for at in 0..3 {
            let mut client = cluster.client(at).await;
            let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
            client.range(range).await.unwrap(); // wait until it has applied all writes
            let mut hash = async |revision| -> Result<pb::HashKvResponse, _> {
                client.ask("Maintenance/HashKV", pb::HashKvRequest { revision }).await
            };
            let (now, before) = (hash(0).await.unwrap(), hash(3).await.unwrap());
            assert_eq!((now.hash_revision, before.hash_revision), (4, 3));
            assert_ne!(now.hash, before.hash);
            let (code, text) = hash(5).await.unwrap_err();
            assert_eq!(code, Code::OutOfRange);
            assert_eq!(text, "etcdserver: mvcc: required revision is a future revision");
            let all: pb::HashResponse =
                client.ask("Maintenance/Hash", pb::HashRequest {}).await.unwrap();
            hashes.insert((now.hash, before.hash, all.hash));
        }
        assert_eq!(hashes.len(), 1, "{hashes:?}");
        cluster.stop_all().await;
    });
}

/// Load balancers watch the health status to drain a server before it stops.
#[test]
fn a_health_watcher_is_notified_of_shutdown() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let endpoint = Endpoint::from_shared(format!("http://{}", cluster.endpoint(0))).unwrap();
        let mut client = HealthClient::new(endpoint.connect().await.unwrap());
        let watched = client.watch(HealthCheckRequest::default()).await.unwrap();
        let mut changes = watched.into_inner();
        let is_serving = async |changes: &mut Streaming<HealthCheckResponse>| {
            let change = changes.message().await.unwrap().unwrap();
            change.status() == ServingStatus::Serving
        };
        assert!(is_serving(&mut changes).await);
        let (is_still, ()) = tokio::join!(is_serving(&mut changes), cluster.stop_all());
        assert!(!is_still);
    });
}

#[test]
fn a_stopped_leader_transfers_leadership_and_rejoins() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let leader = cluster.leader().await;
        let other = (leader + 1) % 3;
        let mut client = etcd_client(cluster.endpoint(other)).await;
        client.put("before", "1", None).await.unwrap();

        cluster.stop(leader).await;
        client.put("without", "2", None).await.unwrap();

        cluster.launch(leader).await;
        cluster.ready(leader).await;
        let mut back = etcd_client(cluster.endpoint(leader)).await;
        let got = back.get("", Some(GetOptions::new().with_all_keys())).await.unwrap();
        let keys: Vec<_> = got.kvs().iter().map(|kv| kv.key_str().unwrap()).collect();
        assert_eq!(keys, ["before", "without"]);
        cluster.stop_all().await;
    });
}

#[test]
fn a_server_without_a_quorum_serves_local_requests() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let mut client = cluster.client(0).await;
        let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        client.put(put.clone()).await.unwrap();
        // Ensure that the first server has applied the write, whichever server was the leader.
        let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
        client.range(range.clone()).await.unwrap();
        cluster.stop(2).await;
        cluster.stop(1).await;

        eventually("the first server has lost its leader", async || {
            let status = client.status().await.unwrap();
            (status.leader == 0).then(|| assert_eq!(status.errors, ["etcdserver: no leader"]))
        })
        .await;
        // Supervisors restart unhealthy servers, which would not restore the quorum.
        assert_eq!(client.health("").await.unwrap(), 1);

        let local = pb::RangeRequest { serializable: true, ..range.clone() };
        assert_eq!(client.range(local).await.unwrap().kvs[0].value, "v");

        let metadata = ("hasleader", "true");
        let path = "/etcdserverpb.KV/Range";
        let demanding =
            client.call_with_metadata::<_, pb::RangeResponse>(metadata, path, range.clone());
        let status = demanding.await.unwrap_err();
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: no leader"));

        // Both wait until the request timeout.
        let mut second = cluster.client(0).await;
        let (wrote, read) = tokio::join!(client.put(put), second.range(range));
        for status in [wrote.unwrap_err(), read.unwrap_err()] {
            assert_eq!(
                (status.code(), status.message()),
                (Code::Unavailable, "etcdserver: request timed out")
            );
        }
        cluster.stop_all().await;
    });
}

#[test]
fn a_restarted_server_keeps_its_data() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let mut client = cluster.client(0).await;
        for number in 0..50 {
            let key = format!("k{number:02}").into();
            let put = pb::PutRequest { key, value: "v".into(), ..Default::default() };
            client.put(put).await.unwrap();
        }
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let before = client.range(all.clone()).await.unwrap();
        cluster.stop(0).await;

        cluster.launch(0).await;
        cluster.ready(0).await;
        let after = cluster.client(0).await.range(all).await.unwrap();
        assert_eq!(after.kvs, before.kvs);
        assert_eq!(after.header.unwrap().revision, before.header.unwrap().revision);
        assert_eq!(after.header.unwrap().member_id, before.header.unwrap().member_id);
        cluster.stop_all().await;
    });
}

/// Pitfall D10. The peers have purged the entries that a server is missing. It receives a snapshot,
/// which includes all uncompacted history.
#[test]
fn a_server_that_needs_purged_entries_receives_a_snapshot() {
    run(async {
        let mut cluster = Cluster::configured(3, |config| {
            config.log_segment_bytes = 64 << 10;
            config.log_keep_bytes = 64 << 10;
            config.log_bytes_max = 256 << 10;
        });
        for at in 0..3 {
            cluster.launch(at).await;
        }
        for at in 0..3 {
            cluster.ready(at).await;
        }
        let mut client = cluster.client(0).await;
        let put = |number: usize| pb::PutRequest {
            key: format!("k{:03}", number % 100).into(),
            // Compression halves it.
            value: format!("{}{number:2000}", incompressible(2000)).into(),
            ..Default::default()
        };
        client.put(put(0)).await.unwrap();
        cluster.stop(2).await;
        // Some writes are concurrent with the purge. A snapshot must still be consistent.
        for number in 1..1000 {
            client.put(put(number)).await.unwrap();
        }
        let request = pb::CompactionRequest { revision: 500, ..Default::default() };
        client.compact(request).await.unwrap();

        cluster.launch(2).await;
        cluster.ready(2).await;
        let mut late = cluster.client(2).await;
        for revision in [0, 500, 777] {
            let all = pb::RangeRequest {
                key: "\0".into(),
                range_end: "\0".into(),
                revision,
                serializable: true,
                ..Default::default()
            };
            let there = late.range(all.clone()).await.unwrap();
            assert_eq!(there.kvs, client.range(all).await.unwrap().kvs, "revision {revision}");
            assert_eq!(there.count, 100);
        }
        let received = cluster.config(2).data_dir.join("member/raft/snapshot");
        let count = std::fs::read_dir(received).unwrap().count();
        assert!(0 < count, "the server must have caught up from a snapshot");

        // It participates as before, and has all the data on its own disk.
        late.put(put(1000)).await.unwrap();
        let status = late.status().await.unwrap();
        cluster.stop(2).await;
        cluster.launch(2).await;
        cluster.ready(2).await;
        let again = cluster.client(2).await.status().await.unwrap();
        assert_eq!(again.header.unwrap().revision, status.header.unwrap().revision);
        cluster.stop_all().await;
    });
}

#[test]
fn a_server_that_cannot_start_reports_the_cause() {
    run(async {
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap();
        let cluster = Cluster::configured(1, |config| {
            config.listen_client_urls = vec![format!("http://{address}")];
        });
        let error = Server::start(cluster.config(0)).await.unwrap_err();
        assert!(matches!(&error, StartError::Listen { .. }), "{error}");
        assert_eq!(error.to_string(), format!("--listen-client-urls: cannot listen on {address}"));

        let config = ServerConfig { name: String::new(), ..ServerConfig::default() };
        let error = Server::start(config).await.unwrap_err();
        assert_eq!(error.to_string(), "--name: must not be empty");
    });
}

/// Guides for etcd set `--max-request-bytes` to 10 and to 32 MiB.
#[test]
fn a_large_value_round_trips_through_every_server() {
    run(async {
        let mut cluster = Cluster::configured(3, |config| config.max_request_bytes = 32 << 20);
        for at in 0..3 {
            cluster.launch(at).await;
        }
        for at in 0..3 {
            cluster.ready(at).await;
        }
        for (at, size) in [9 << 20, 10 << 20, (32 << 20) - 64].into_iter().enumerate() {
            let value = incompressible(size).into_bytes();
            let put = pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
            cluster.client(at).await.put(put).await.unwrap();
            let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
            let got = cluster.client((at + 1) % 3).await.range(range).await.unwrap();
            assert_eq!(got.kvs[0].value.len(), size);
        }
        cluster.stop_all().await;
    });
}
