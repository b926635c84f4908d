//! `-w json`: etcd's protobuf messages, encoded as in Go. Field names and order are the same, zero
//! values are omitted, and bytes are in base64.

use std::{
    fmt::{self, Display, Write as _},
    io::{self, Write},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use kontiki_server::proto::{
    authpb::Permission,
    etcdserverpb::{
        AlarmResponse, DeleteRangeResponse, HashKvResponse, LeaseGrantResponse,
        LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseTimeToLiveResponse, Member,
        MemberListResponse, PutResponse, RangeResponse, ResponseHeader, StatusResponse,
        TxnResponse, WatchResponse, response_op::Response,
    },
    mvccpb::{Event, KeyValue},
};
use serde::Serialize;
use serde_json::Value;

use super::responses;
use crate::program::Program;

/// Writes `value` and a newline.
pub(super) fn line(out: &mut dyn Write, value: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer(&mut *out, value)?;
    writeln!(out)
}

/// The encoded fields of a JSON object. Unlike those of a [`Value`], they keep their order.
#[derive(Debug, Default)]
pub(super) struct Object(String);

impl Object {
    /// Adds a field whose value displays as JSON, even if it is empty.
    fn always(mut self, name: &str, json: impl Display) -> Self {
        let comma = if self.0.is_empty() { "" } else { "," };
        write!(self.0, "{comma}\"{name}\":{json}").expect("writing to a String cannot fail");
        self
    }

    /// Adds a field, unless it has the zero value of its type. This is Go's `omitempty`.
    pub(super) fn with(self, name: &str, value: impl Into<Value>) -> Self {
        let value = value.into();
        let is_zero = value == 0 || value == false || value == "" || value == Value::Array(vec![]);
        if is_zero { self } else { self.always(name, value) }
    }

    fn bytes(self, name: &str, bytes: &[u8]) -> Self {
        self.with(name, STANDARD.encode(bytes))
    }

    /// Adds a message that is present, even if it has no fields.
    fn message(self, name: &str, message: Option<Self>) -> Self {
        match message {
            Some(message) => self.always(name, message),
            None => self,
        }
    }

    /// Adds a list of messages, unless it is empty.
    pub(super) fn list<T>(self, name: &str, items: &[T], encode: impl Fn(&T) -> Self) -> Self {
        if items.is_empty() { self } else { self.always(name, array(items, encode)) }
    }
}

impl Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{{}}}", self.0)
    }
}

/// A JSON array that encodes each item when it is written.
pub(super) fn array<T>(items: &[T], encode: impl Fn(&T) -> Object) -> impl Display {
    fmt::from_fn(move |f| {
        f.write_str("[")?;
        for (index, item) in items.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            write!(f, "{comma}{}", encode(item))?;
        }
        f.write_str("]")
    })
}

/// `id` encodes the IDs of the cluster and the member.
fn header(header: ResponseHeader, id: impl Fn(u64) -> Value) -> Object {
    Object::default()
        .with("cluster_id", id(header.cluster_id))
        .with("member_id", id(header.member_id))
        .with("revision", header.revision)
        .with("raft_term", header.raft_term)
        .with("leader_id", if header.leader_id == 0 { 0.into() } else { id(header.leader_id) })
}

/// Starts a response with its header, if it has one.
fn response(of: Option<ResponseHeader>) -> Object {
    Object::default().message("header", of.map(|of| header(of, Value::from)))
}

/// Starts a response with a header that is `null` if it is missing.
pub(super) fn headed(name: &str, of: Option<ResponseHeader>) -> Object {
    let json = of.map_or_else(|| "null".to_owned(), |of| header(of, Value::from).to_string());
    Object::default().always(name, json)
}

/// Starts a lease response. The Go client embeds the fields of its header.
fn embedding(of: Option<ResponseHeader>) -> Object {
    header(of.unwrap_or_default(), Value::from)
}

fn pair(pair: &KeyValue) -> Object {
    Object::default()
        .bytes("key", &pair.key)
        .with("create_revision", pair.create_revision)
        .with("mod_revision", pair.mod_revision)
        .with("version", pair.version)
        .bytes("value", &pair.value)
        .with("lease", pair.lease)
}

pub(super) fn put(answer: &PutResponse) -> Object {
    response(answer.header).message("prev_kv", answer.prev_kv.as_ref().map(pair))
}

pub(super) fn get(answer: &RangeResponse) -> Object {
    response(answer.header)
        .list("kvs", &answer.kvs, pair)
        .with("more", answer.more)
        .with("count", answer.count)
}

pub(super) fn del(answer: &DeleteRangeResponse) -> Object {
    response(answer.header).with("deleted", answer.deleted).list("prev_kvs", &answer.prev_kvs, pair)
}

pub(super) fn txn(answer: &TxnResponse) -> Object {
    let responses: Vec<_> = responses(answer).collect();
    response(answer.header).with("succeeded", answer.succeeded).list(
        "responses",
        &responses,
        |op| {
            let (name, response) = match op {
                Response::ResponsePut(answer) => ("response_put", put(answer)),
                Response::ResponseRange(answer) => ("response_range", get(answer)),
                Response::ResponseDeleteRange(answer) => ("response_delete_range", del(answer)),
                Response::ResponseTxn(answer) => ("response_txn", txn(answer)),
            };
            // Go's encoder includes the wrapper type of a protobuf `oneof`.
            Object::default().always("Response", Object::default().always(name, response))
        },
    )
}

/// Mirrors a struct of the Go client, which does not omit empty fields.
pub(super) fn watch(answer: &WatchResponse) -> Object {
    let event = |event: &Event| {
        Object::default()
            .with("type", event.r#type)
            .message("kv", event.kv.as_ref().map(pair))
            .message("prev_kv", event.prev_kv.as_ref().map(pair))
    };
    headed("Header", answer.header)
        .always("Events", array(&answer.events, event))
        .always("CompactRevision", answer.compact_revision)
        .always("Canceled", answer.canceled)
        .always("Created", answer.created)
}

pub(super) fn lease_granted(answer: &LeaseGrantResponse) -> Object {
    embedding(answer.header)
        .always("ID", answer.id)
        .always("TTL", answer.ttl)
        .always("Error", Value::from(answer.error.as_str()))
}

pub(super) fn lease_renewed(answer: &LeaseKeepAliveResponse) -> Object {
    embedding(answer.header).always("ID", answer.id).always("TTL", answer.ttl)
}

pub(super) fn lease_time_to_live(answer: &LeaseTimeToLiveResponse) -> Object {
    let keys = answer.keys.iter().map(|key| STANDARD.encode(key));
    embedding(answer.header)
        .always("id", answer.id)
        .always("ttl", answer.ttl)
        .always("granted-ttl", answer.granted_ttl)
        .always("keys", if answer.keys.is_empty() { Value::Null } else { keys.collect() })
}

pub(super) fn leases(answer: &LeaseLeasesResponse) -> Object {
    let leases = array(&answer.leases, |lease| Object::default().always("id", lease.id));
    embedding(answer.header).always("leases", leases)
}

pub(super) fn status((endpoint, status): &(String, StatusResponse)) -> Object {
    let downgrade = status.downgrade_info.as_ref().map(|info| {
        Object::default()
            .with("enabled", info.enabled)
            .with("targetVersion", info.target_version.as_str())
    });
    let status = response(status.header)
        .with("version", status.version.as_str())
        .with("dbSize", status.db_size)
        .with("leader", status.leader)
        .with("raftIndex", status.raft_index)
        .with("raftTerm", status.raft_term)
        .with("raftAppliedIndex", status.raft_applied_index)
        .with("errors", status.errors.as_slice())
        .with("dbSizeInUse", status.db_size_in_use)
        .with("isLearner", status.is_learner)
        .with("storageVersion", status.storage_version.as_str())
        .with("dbSizeQuota", status.db_size_quota)
        .message("downgradeInfo", downgrade);
    Object::default().always("Endpoint", Value::from(endpoint.as_str())).always("Status", status)
}

pub(super) fn hash((endpoint, answer): &(String, HashKvResponse)) -> Object {
    let hash = response(answer.header)
        .with("hash", answer.hash)
        .with("compact_revision", answer.compact_revision)
        .with("hash_revision", answer.hash_revision);
    Object::default().always("Endpoint", Value::from(endpoint.as_str())).always("HashKV", hash)
}

pub(super) fn permission(permission: &Permission) -> Object {
    Object::default()
        .with("permType", permission.perm_type)
        .bytes("key", &permission.key)
        .bytes("range_end", &permission.range_end)
}

/// `etcdctl --hex` prints the IDs of the cluster and its members as strings.
pub(super) fn members(list: &MemberListResponse, added: Option<&Member>, hex: bool) -> Object {
    let hex = hex && Program::current() == Program::Etcdctl;
    let id = |id: u64| if hex { Value::from(format!("{id:x}")) } else { Value::from(id) };
    let member = |member: &Member| {
        Object::default()
            .with("ID", id(member.id))
            .with("name", member.name.as_str())
            .with("peerURLs", member.peer_ur_ls.as_slice())
            .with("clientURLs", member.client_ur_ls.as_slice())
            .with("isLearner", member.is_learner)
    };
    Object::default()
        .message("header", list.header.map(|of| header(of, id)))
        .message("member", added.map(member))
        .list("members", &list.members, member)
}

pub(super) fn alarms(answer: &AlarmResponse) -> Object {
    response(answer.header).list("alarms", &answer.alarms, |alarm| {
        Object::default().with("memberID", alarm.member_id).with("alarm", alarm.alarm)
    })
}

#[cfg(test)]
mod tests {
    use kontiki_server::proto::etcdserverpb::ResponseOp;

    use super::*;

    #[test]
    fn zero_values_are_omitted_but_empty_messages_are_not() {
        let first = KeyValue { key: "a".into(), version: 1, ..KeyValue::default() };
        let kvs = vec![first, KeyValue::default()];
        let range = RangeResponse { header: None, kvs, more: false, count: 2 };
        let answer = TxnResponse {
            header: Some(ResponseHeader::default()),
            succeeded: true,
            responses: vec![ResponseOp { response: Some(Response::ResponseRange(range)) }],
        };
        assert_eq!(
            txn(&answer).to_string(),
            r#"{"header":{},"succeeded":true,"responses":[{"Response":{"response_range":{"kvs":[{"key":"YQ==","version":1},{}],"count":2}}}]}"#
        );
    }

    #[test]
    fn the_structs_of_the_go_client_keep_their_zero_values() {
        assert_eq!(
            watch(&WatchResponse::default()).to_string(),
            r#"{"Header":null,"Events":[],"CompactRevision":0,"Canceled":false,"Created":false}"#
        );
        assert_eq!(
            lease_time_to_live(&LeaseTimeToLiveResponse::default()).to_string(),
            r#"{"id":0,"ttl":0,"granted-ttl":0,"keys":null}"#
        );
    }
}
