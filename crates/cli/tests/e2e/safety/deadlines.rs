//! An expired write does not invite its client to send it again.

use kontiki_server::proto::etcdserverpb as pb;
use tonic::Code;

use super::{
    STABLE_LEADER,
    client::{Api, outlast_deadline},
    proxied_cluster,
};
use crate::servers::{run, shared, until};

/// etcd's Go client retries any request after `DEADLINE_EXCEEDED`, until its own deadline.
#[test]
fn a_write_that_expires_after_its_commit_reports_an_unknown_outcome() {
    let _shared = shared();
    run(async {
        let (servers, links) = proxied_cluster(&[STABLE_LEADER]).await;
        let leader = servers.leader().await;
        let follower = (leader + 1) % 3;
        links.cut(leader, follower);

        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        let status = outlast_deadline(&servers, follower, "etcdserverpb.KV/Put", 500, &put).await;
        let api = Api::at(&servers, leader);
        until("the write", async || (api.count("k", false).await == Ok(1)).then_some(())).await;
        assert_eq!(status.code(), Code::Unavailable, "{status}");

        let get = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let status = outlast_deadline(&servers, follower, "etcdserverpb.KV/Range", 50, &get).await;
        assert_eq!(status.code(), Code::DeadlineExceeded, "a read is safe to repeat");
    });
}
