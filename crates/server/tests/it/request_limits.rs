//! Requests that are small on the wire and large once decoded.

use kontiki_server::proto::etcdserverpb::{self as pb, request_op::Request};
use serde_json::json;
use tonic::Code;

use crate::{
    gateway::post,
    harness::{Cluster, client::Raw, runtime},
};

const TOO_MANY: &str = "etcdserver: too many operations in txn request";

/// A tree of transactions with the given number of children at each level.
fn tree(widths: &[usize]) -> pb::TxnRequest {
    let Some((width, rest)) = widths.split_first() else { return pb::TxnRequest::default() };
    let op = pb::RequestOp { request: Some(Request::RequestTxn(tree(rest))) };
    pb::TxnRequest { success: vec![op; *width], ..Default::default() }
}

/// Each request ends in garbage, which the decoder would report if it ran.
#[test]
fn long_lists_are_rejected_before_decoding() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let mut client = cluster.client(0).await;
        let invalid_urls = "etcdserver: given member URLs are invalid";
        for (method, field, expected) in [
            ("KV/Txn", 1, TOO_MANY),
            ("KV/Txn", 2, TOO_MANY),
            ("KV/Txn", 3, TOO_MANY),
            ("Cluster/MemberAdd", 1, invalid_urls),
            ("Cluster/MemberUpdate", 2, invalid_urls),
        ] {
            let mut request = [field << 3 | 2, 0].repeat(700_000);
            request.push(0xff);
            let error = client.ask::<_, ()>(method, Raw(request)).await.unwrap_err();
            assert_eq!(error, (Code::InvalidArgument, expected.to_owned()), "{method}");
        }
    });
}

/// Deviation: etcd limits each path through the tree, but not the total.
#[test]
fn nested_operations_have_a_total_limit() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let mut client = cluster.client(0).await;
        assert_eq!(client.txn(tree(&[64, 64])).await.unwrap().responses.len(), 64);
        let error = client.txn(tree(&[40, 40, 40])).await.map(drop).unwrap_err();
        assert_eq!(error.message(), TOO_MANY);
    });
}

#[test]
fn the_gateway_applies_the_same_limits() {
    runtime().block_on(async {
        let cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        let mut ops = vec![json!({"request_range": {"key": "Zm9v"}}); 128];
        let (status, _) = post(to, "/v3/kv/txn", json!({"success": ops, "failure": ops})).await;
        assert_eq!(status, 200);
        ops.extend(vec![json!({}); 10_000]);
        ops.push(json!("the decoder would reject this"));
        let (status, error) = post(to, "/v3/kv/txn", json!({"success": ops})).await;
        assert_eq!((status, &error["message"]), (400, &json!(TOO_MANY)));

        let (status, error) = post(to, "/v3/kv/range", json!({"key": "A".repeat(3 << 20)})).await;
        assert_eq!(status, 429, "{error}");
    });
}
