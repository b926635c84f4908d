//! The transaction with which the API server writes an object.

use bytes::Bytes;
use kontiki_server::proto::{
    etcdserverpb::{
        self as pb,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};

/// Writes the key if its last modification has revision `expected`, and reads it otherwise.
/// A key that does not exist has revision 0.
pub(super) fn compare_and_swap(
    key: &Bytes,
    value: &Bytes,
    expected: i64,
    lease: i64,
) -> pb::TxnRequest {
    let is_unchanged = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(expected)),
        ..pb::Compare::default()
    };
    let put =
        pb::PutRequest { key: key.clone(), value: value.clone(), lease, ..Default::default() };
    let get = pb::RangeRequest { key: key.clone(), ..pb::RangeRequest::default() };
    let op = |request| vec![pb::RequestOp { request: Some(request) }];
    pb::TxnRequest {
        compare: vec![is_unchanged],
        success: op(Request::RequestPut(put)),
        failure: op(Request::RequestRange(get)),
    }
}

/// What a failed [`compare_and_swap`] read.
pub(super) fn current(response: &pb::TxnResponse) -> Option<&KeyValue> {
    match response.responses.first()?.response.as_ref()? {
        Response::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}
