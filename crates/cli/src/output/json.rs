//! `-w json`: etcd's protobuf messages, encoded as in Go. Field names and order are the same, zero
//! values are omitted, and bytes are in base64.

use std::io::{self, Write};

use crate::program::Program;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use kontiki_server::proto::{
    authpb::Permission,
    etcdserverpb::{
        AlarmMember, AlarmResponse, DeleteRangeResponse, HashKvResponse, LeaseGrantResponse,
        LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseTimeToLiveResponse, Member,
        MemberListResponse, PutResponse, RangeResponse, ResponseHeader, StatusResponse,
        TxnResponse, WatchResponse, response_op::Response,
    },
    mvccpb::KeyValue,
};
use serde::Serialize;

use super::responses;

/// Writes `value` and a newline.
pub(super) fn line(out: &mut dyn Write, value: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer(&mut *out, value)?;
    writeln!(out)
}

fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[derive(Serialize)]
struct Header<I: Default + PartialEq = u64> {
    #[serde(skip_serializing_if = "is_zero")]
    cluster_id: I,
    #[serde(skip_serializing_if = "is_zero")]
    member_id: I,
    #[serde(skip_serializing_if = "is_zero")]
    revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    raft_term: u64,
}

impl Header {
    fn of(header: Option<&ResponseHeader>) -> Option<Self> {
        header.map(|header| Self {
            cluster_id: header.cluster_id,
            member_id: header.member_id,
            revision: header.revision,
            raft_term: header.raft_term,
        })
    }
}

/// Writes a header, followed by fields that are already encoded as JSON.
pub(super) fn headed(
    out: &mut dyn Write,
    header: Option<&ResponseHeader>,
    fields: &[String],
) -> io::Result<()> {
    write!(out, "{{\"header\":")?;
    serde_json::to_writer(&mut *out, &Header::of(header))?;
    fields.iter().try_for_each(|field| write!(out, ",{field}"))?;
    writeln!(out, "}}")
}

#[derive(Serialize)]
struct Pair {
    #[serde(skip_serializing_if = "String::is_empty")]
    key: String,
    #[serde(skip_serializing_if = "is_zero")]
    create_revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    mod_revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    version: i64,
    #[serde(skip_serializing_if = "String::is_empty")]
    value: String,
    #[serde(skip_serializing_if = "is_zero")]
    lease: i64,
}

impl From<&KeyValue> for Pair {
    fn from(pair: &KeyValue) -> Self {
        Self {
            key: STANDARD.encode(&pair.key),
            create_revision: pair.create_revision,
            mod_revision: pair.mod_revision,
            version: pair.version,
            value: STANDARD.encode(&pair.value),
            lease: pair.lease,
        }
    }
}

#[derive(Serialize)]
pub(super) struct Put {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prev_kv: Option<Pair>,
}

impl From<&PutResponse> for Put {
    fn from(answer: &PutResponse) -> Self {
        Self {
            header: Header::of(answer.header.as_ref()),
            prev_kv: answer.prev_kv.as_ref().map(Pair::from),
        }
    }
}

#[derive(Serialize)]
pub(super) struct Range {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    kvs: Vec<Pair>,
    #[serde(skip_serializing_if = "is_zero")]
    more: bool,
    #[serde(skip_serializing_if = "is_zero")]
    count: i64,
}

impl From<&RangeResponse> for Range {
    fn from(answer: &RangeResponse) -> Self {
        Self {
            header: Header::of(answer.header.as_ref()),
            kvs: answer.kvs.iter().map(Pair::from).collect(),
            more: answer.more,
            count: answer.count,
        }
    }
}

#[derive(Serialize)]
pub(super) struct Delete {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "is_zero")]
    deleted: i64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    prev_kvs: Vec<Pair>,
}

impl From<&DeleteRangeResponse> for Delete {
    fn from(answer: &DeleteRangeResponse) -> Self {
        Self {
            header: Header::of(answer.header.as_ref()),
            deleted: answer.deleted,
            prev_kvs: answer.prev_kvs.iter().map(Pair::from).collect(),
        }
    }
}

/// Mirrors a struct of the Go client, which does not omit empty fields.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Watch {
    header: Option<Header>,
    events: Vec<Event>,
    compact_revision: i64,
    canceled: bool,
    created: bool,
}

#[derive(Serialize)]
struct Event {
    #[serde(rename = "type", skip_serializing_if = "is_zero")]
    kind: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    kv: Option<Pair>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prev_kv: Option<Pair>,
}

impl From<&WatchResponse> for Watch {
    fn from(answer: &WatchResponse) -> Self {
        let events = answer.events.iter().map(|event| Event {
            kind: event.r#type,
            kv: event.kv.as_ref().map(Pair::from),
            prev_kv: event.prev_kv.as_ref().map(Pair::from),
        });
        Self {
            header: Header::of(answer.header.as_ref()),
            events: events.collect(),
            compact_revision: answer.compact_revision,
            canceled: answer.canceled,
            created: answer.created,
        }
    }
}

#[derive(Serialize)]
pub(super) struct Granted {
    #[serde(flatten)]
    header: Option<Header>,
    #[serde(rename = "ID")]
    id: i64,
    #[serde(rename = "TTL")]
    ttl: i64,
    #[serde(rename = "Error")]
    error: String,
}

impl From<&LeaseGrantResponse> for Granted {
    fn from(answer: &LeaseGrantResponse) -> Self {
        let header = Header::of(answer.header.as_ref());
        Self { header, id: answer.id, ttl: answer.ttl, error: answer.error.clone() }
    }
}

#[derive(Serialize)]
pub(super) struct Renewed {
    #[serde(flatten)]
    header: Option<Header>,
    #[serde(rename = "ID")]
    id: i64,
    #[serde(rename = "TTL")]
    ttl: i64,
}

impl From<&LeaseKeepAliveResponse> for Renewed {
    fn from(answer: &LeaseKeepAliveResponse) -> Self {
        Self { header: Header::of(answer.header.as_ref()), id: answer.id, ttl: answer.ttl }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct TimeToLive {
    #[serde(flatten)]
    header: Option<Header>,
    id: i64,
    ttl: i64,
    granted_ttl: i64,
    keys: Option<Vec<String>>,
}

impl From<&LeaseTimeToLiveResponse> for TimeToLive {
    fn from(answer: &LeaseTimeToLiveResponse) -> Self {
        let LeaseTimeToLiveResponse { id, ttl, granted_ttl, keys, .. } = answer;
        let keys = keys.iter().map(|key| STANDARD.encode(key)).collect::<Vec<_>>();
        let keys = Some(keys).filter(|keys| !keys.is_empty());
        let header = Header::of(answer.header.as_ref());
        Self { header, id: *id, ttl: *ttl, granted_ttl: *granted_ttl, keys }
    }
}

#[derive(Serialize)]
pub(super) struct Leases {
    #[serde(flatten)]
    header: Option<Header>,
    leases: Vec<LeaseId>,
}

#[derive(Serialize)]
struct LeaseId {
    id: i64,
}

impl From<&LeaseLeasesResponse> for Leases {
    fn from(answer: &LeaseLeasesResponse) -> Self {
        let leases = answer.leases.iter().map(|lease| LeaseId { id: lease.id }).collect();
        Self { header: Header::of(answer.header.as_ref()), leases }
    }
}

#[derive(Serialize)]
pub(super) struct Txn {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "is_zero")]
    succeeded: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    responses: Vec<TxnResponseOp>,
}

/// Go's encoder includes the wrapper type of a protobuf `oneof`.
#[derive(Serialize)]
struct TxnResponseOp {
    #[serde(rename = "Response")]
    response: OneResponse,
}

#[derive(Serialize)]
enum OneResponse {
    #[serde(rename = "response_range")]
    Range(Range),
    #[serde(rename = "response_put")]
    Put(Put),
    #[serde(rename = "response_delete_range")]
    Delete(Delete),
    #[serde(rename = "response_txn")]
    Txn(Txn),
}

impl From<&TxnResponse> for Txn {
    fn from(answer: &TxnResponse) -> Self {
        let responses = responses(answer).map(|response| TxnResponseOp {
            response: match response {
                Response::ResponsePut(answer) => OneResponse::Put(answer.into()),
                Response::ResponseRange(answer) => OneResponse::Range(answer.into()),
                Response::ResponseDeleteRange(answer) => OneResponse::Delete(answer.into()),
                Response::ResponseTxn(answer) => OneResponse::Txn(answer.into()),
            },
        });
        Self {
            header: Header::of(answer.header.as_ref()),
            succeeded: answer.succeeded,
            responses: responses.collect(),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Status<'a> {
    endpoint: &'a str,
    status: StatusBody<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct StatusBody<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "str::is_empty")]
    version: &'a str,
    #[serde(skip_serializing_if = "is_zero")]
    db_size: i64,
    #[serde(skip_serializing_if = "is_zero")]
    leader: u64,
    #[serde(skip_serializing_if = "is_zero")]
    raft_index: u64,
    #[serde(skip_serializing_if = "is_zero")]
    raft_term: u64,
    #[serde(skip_serializing_if = "is_zero")]
    raft_applied_index: u64,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    errors: &'a [String],
    #[serde(skip_serializing_if = "is_zero")]
    db_size_in_use: i64,
    #[serde(skip_serializing_if = "is_zero")]
    is_learner: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    storage_version: &'a str,
    #[serde(skip_serializing_if = "is_zero")]
    db_size_quota: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    downgrade_info: Option<Downgrade<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Downgrade<'a> {
    #[serde(skip_serializing_if = "is_zero")]
    enabled: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    target_version: &'a str,
}

impl<'a> From<&'a (String, StatusResponse)> for Status<'a> {
    fn from((endpoint, status): &'a (String, StatusResponse)) -> Self {
        Self {
            endpoint,
            status: StatusBody {
                header: Header::of(status.header.as_ref()),
                version: &status.version,
                db_size: status.db_size,
                leader: status.leader,
                raft_index: status.raft_index,
                raft_term: status.raft_term,
                raft_applied_index: status.raft_applied_index,
                errors: &status.errors,
                db_size_in_use: status.db_size_in_use,
                is_learner: status.is_learner,
                storage_version: &status.storage_version,
                db_size_quota: status.db_size_quota,
                downgrade_info: status.downgrade_info.as_ref().map(|info| Downgrade {
                    enabled: info.enabled,
                    target_version: &info.target_version,
                }),
            },
        }
    }
}

#[derive(Serialize)]
pub(super) struct HashKv {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "is_zero")]
    hash: u32,
    #[serde(skip_serializing_if = "is_zero")]
    compact_revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    hash_revision: i64,
}

impl From<&HashKvResponse> for HashKv {
    fn from(answer: &HashKvResponse) -> Self {
        let HashKvResponse { hash, compact_revision, hash_revision, .. } = *answer;
        Self { header: Header::of(answer.header.as_ref()), hash, compact_revision, hash_revision }
    }
}

#[derive(Serialize)]
pub(crate) struct OnePermission {
    #[serde(rename = "permType", skip_serializing_if = "is_zero")]
    kind: i32,
    #[serde(skip_serializing_if = "String::is_empty")]
    key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    range_end: String,
}

impl From<&Permission> for OnePermission {
    fn from(permission: &Permission) -> Self {
        Self {
            kind: permission.perm_type,
            key: STANDARD.encode(&permission.key),
            range_end: STANDARD.encode(&permission.range_end),
        }
    }
}

#[derive(Serialize)]
pub(super) struct Members<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header<Id>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<OneMember<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    members: Vec<OneMember<'a>>,
}

/// A cluster or member ID, which `etcdctl --hex` prints as a string.
#[derive(PartialEq, Serialize)]
#[serde(untagged)]
enum Id {
    Decimal(u64),
    Hex(String),
}

impl Default for Id {
    fn default() -> Self {
        Self::Decimal(0)
    }
}

#[derive(Serialize)]
struct OneMember<'a> {
    #[serde(rename = "ID", skip_serializing_if = "is_zero")]
    id: Id,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(rename = "peerURLs", skip_serializing_if = "<[String]>::is_empty")]
    peer_urls: &'a [String],
    #[serde(rename = "clientURLs", skip_serializing_if = "<[String]>::is_empty")]
    client_urls: &'a [String],
    #[serde(rename = "isLearner", skip_serializing_if = "is_zero")]
    is_learner: bool,
}

impl<'a> Members<'a> {
    pub(super) fn new(list: &'a MemberListResponse, added: Option<&'a Member>, hex: bool) -> Self {
        let hex = hex && Program::current() == Program::Etcdctl;
        let id = |id: u64| if hex { Id::Hex(format!("{id:x}")) } else { Id::Decimal(id) };
        let one = |member: &'a Member| OneMember {
            id: id(member.id),
            name: &member.name,
            peer_urls: &member.peer_ur_ls,
            client_urls: &member.client_ur_ls,
            is_learner: member.is_learner,
        };
        let header = list.header.map(|header| Header {
            cluster_id: id(header.cluster_id),
            member_id: id(header.member_id),
            revision: header.revision,
            raft_term: header.raft_term,
        });
        Self { header, member: added.map(one), members: list.members.iter().map(one).collect() }
    }
}

#[derive(Serialize)]
pub(super) struct Alarms {
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    alarms: Vec<OneAlarm>,
}

#[derive(Serialize)]
struct OneAlarm {
    #[serde(rename = "memberID", skip_serializing_if = "is_zero")]
    member_id: u64,
    #[serde(skip_serializing_if = "is_zero")]
    alarm: i32,
}

impl From<&AlarmResponse> for Alarms {
    fn from(answer: &AlarmResponse) -> Self {
        let one = |alarm: &AlarmMember| OneAlarm { member_id: alarm.member_id, alarm: alarm.alarm };
        let alarms = answer.alarms.iter().map(one).collect();
        Self { header: Header::of(answer.header.as_ref()), alarms }
    }
}
