//! The etcd v3 RPCs that the workloads use: paths, request encoders and response decoders.

use super::wire::{bytes_field_len, fields, put_bytes, put_uint, put_varint};

pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(crate) const TXN: &str = "/etcdserverpb.KV/Txn";
pub(crate) const COMPACT: &str = "/etcdserverpb.KV/Compact";
pub(crate) const WATCH: &str = "/etcdserverpb.Watch/Watch";
pub(crate) const LEASE_GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
pub(crate) const LEASE_KEEPALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
pub(crate) const LEASE_TIME_TO_LIVE: &str = "/etcdserverpb.Lease/LeaseTimeToLive";
pub(crate) const LOCK: &str = "/v3lockpb.Lock/Lock";
pub(crate) const UNLOCK: &str = "/v3lockpb.Lock/Unlock";
pub(crate) const USER_ADD: &str = "/etcdserverpb.Auth/UserAdd";
pub(crate) const ROLE_ADD: &str = "/etcdserverpb.Auth/RoleAdd";
pub(crate) const USER_GRANT_ROLE: &str = "/etcdserverpb.Auth/UserGrantRole";
pub(crate) const AUTH_ENABLE: &str = "/etcdserverpb.Auth/AuthEnable";
pub(crate) const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
pub(crate) const STATUS: &str = "/etcdserverpb.Maintenance/Status";
pub(crate) const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";
/// An extension of Kontiki.
pub(crate) const REDUNDANCY: &str = "/kontikipb.Maintenance/Redundancy";

pub(crate) fn put(buf: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    put_bytes(buf, 1, key);
    put_bytes(buf, 2, value);
}

pub(crate) fn get(buf: &mut Vec<u8>, key: &[u8], serializable: bool) {
    put_bytes(buf, 1, key);
    put_uint(buf, 7, serializable as u64);
}

pub(crate) fn range(buf: &mut Vec<u8>, key: &[u8], end: &[u8], serializable: bool) {
    put_bytes(buf, 1, key);
    put_bytes(buf, 2, end);
    put_uint(buf, 7, serializable as u64);
}

/// RequestOp { request_put }, as field `tag` of a TxnRequest (2 success, 3 failure).
pub(crate) fn txn_put_op(buf: &mut Vec<u8>, tag: u32, key: &[u8], value: &[u8]) {
    let put_len = bytes_field_len(key.len()) + bytes_field_len(value.len());
    put_varint(buf, ((tag << 3) | 2) as u64);
    put_varint(buf, bytes_field_len(put_len) as u64);
    put_varint(buf, (2 << 3) | 2); // request_put = 2
    put_varint(buf, put_len as u64);
    put(buf, key, value);
}

/// RequestOp { request_delete_range } for one key, in the success branch of a TxnRequest.
pub(crate) fn txn_delete_op(buf: &mut Vec<u8>, key: &[u8]) {
    let mut op = Vec::new();
    put_bytes(&mut op, 3, &strings_request(&[key]));
    put_bytes(buf, 2, &op);
}

/// Requests a compaction whose response waits until the data is removed.
pub(crate) fn physical_compaction(revision: u64) -> Vec<u8> {
    let mut buf = Vec::new();
    put_uint(&mut buf, 1, revision);
    put_uint(&mut buf, 2, 1);
    buf
}

/// `if mod_revision(key) == rev { put(key, value) } else { get(key) }`
pub(crate) fn txn_cas(
    buf: &mut Vec<u8>,
    scratch: &mut Vec<u8>,
    key: &[u8],
    value: &[u8],
    rev: u64,
) {
    scratch.clear();
    // Compare { result: EQUAL = 0, target: MOD = 2, key = 3, mod_revision = 6 }.
    put_uint(scratch, 2, 2);
    put_bytes(scratch, 3, key);
    put_varint(scratch, 6 << 3); // a oneof member: written even if zero
    put_varint(scratch, rev);
    put_bytes(buf, 1, scratch);
    txn_put_op(buf, 2, key, value);
    let get_len = bytes_field_len(key.len());
    put_varint(buf, (3 << 3) | 2);
    put_varint(buf, bytes_field_len(get_len) as u64);
    put_varint(buf, (1 << 3) | 2); // request_range = 1
    put_varint(buf, get_len as u64);
    put_bytes(buf, 1, key);
}

/// Requests up to `limit` keys from `key` on. Revision 0 is the current one.
pub(crate) fn page_request(key: &[u8], limit: u64, revision: u64) -> Vec<u8> {
    let mut buf = Vec::new();
    range(&mut buf, key, &[0], false);
    put_uint(&mut buf, 3, limit);
    put_uint(&mut buf, 4, revision);
    buf
}

/// Returns the start of the next page, unless this range response is the last page.
pub(crate) fn next_page_key(resp: &[u8]) -> Option<Vec<u8>> {
    fields(resp).find(|f| f.0 == 3 && f.1.uint() != 0)?;
    let (_, last) = fields(resp).filter(|f| f.0 == 2).last()?;
    let (_, key) = fields(last.bytes()).find(|f| f.0 == 1)?;
    Some([key.bytes(), &[0]].concat())
}

pub(crate) fn watch_create(buf: &mut Vec<u8>, key: &[u8], end: &[u8], start_revision: u64) {
    let mut create = Vec::new();
    put_bytes(&mut create, 1, key);
    put_bytes(&mut create, 2, end);
    put_uint(&mut create, 3, start_revision);
    put_bytes(buf, 1, &create);
}

pub(crate) fn lease_grant(buf: &mut Vec<u8>, ttl: u64) {
    put_uint(buf, 1, ttl);
}

pub(crate) fn lease_keepalive(buf: &mut Vec<u8>, id: u64) {
    put_uint(buf, 1, id);
}

pub(crate) fn time_to_live_request(id: u64) -> Vec<u8> {
    let mut buf = Vec::new();
    put_uint(&mut buf, 1, id);
    buf
}

pub(crate) fn lock_request(name: &str, lease: u64) -> Vec<u8> {
    let mut buf = Vec::new();
    put_bytes(&mut buf, 1, name.as_bytes());
    put_uint(&mut buf, 2, lease);
    buf
}

/// Encodes a request of strings that are numbered from 1, as in `Auth` and `Unlock`.
pub(crate) fn strings_request(strings: &[&[u8]]) -> Vec<u8> {
    let mut buf = Vec::new();
    for (tag, string) in (1..).zip(strings) {
        put_bytes(&mut buf, tag, string);
    }
    buf
}

/// LockResponse.key or AuthenticateResponse.token.
pub(crate) fn key_or_token(resp: &[u8]) -> Vec<u8> {
    fields(resp).find(|f| f.0 == 2).map(|f| f.1.bytes().to_vec()).unwrap_or_default()
}

/// First key after every key with this prefix.
pub(crate) fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut e = prefix.to_vec();
    while let Some(b) = e.pop() {
        if b < 0xff {
            e.push(b + 1);
            return e;
        }
    }
    vec![0]
}

/// ResponseHeader.revision of a response whose field 1 is the header.
pub(crate) fn revision(resp: &[u8]) -> u64 {
    fields(resp)
        .find(|f| f.0 == 1)
        .and_then(|f| fields(f.1.bytes()).find(|h| h.0 == 3))
        .map_or(0, |h| h.1.uint())
}

#[derive(Default, Debug, PartialEq)]
pub(crate) struct RangeSummary {
    pub(crate) revision: u64,
    pub(crate) kvs: u64,
    /// Length of the last value and mod_revision of the last key.
    pub(crate) value_len: usize,
    pub(crate) mod_revision: u64,
}

pub(crate) fn range_summary(resp: &[u8]) -> RangeSummary {
    let mut s = RangeSummary::default();
    for (tag, v) in fields(resp) {
        match tag {
            1 => s.revision = fields(v.bytes()).find(|h| h.0 == 3).map_or(0, |h| h.1.uint()),
            2 => {
                s.kvs += 1;
                for (t, v) in fields(v.bytes()) {
                    match t {
                        3 => s.mod_revision = v.uint(),
                        5 => s.value_len = v.bytes().len(),
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
    s
}

#[derive(Default, Debug, PartialEq)]
pub(crate) struct TxnSummary {
    pub(crate) revision: u64,
    pub(crate) succeeded: bool,
    pub(crate) responses: u64,
    /// mod_revision in the range response of the failure branch.
    pub(crate) mod_revision: u64,
}

pub(crate) fn txn_summary(resp: &[u8]) -> TxnSummary {
    let mut s = TxnSummary::default();
    for (tag, v) in fields(resp) {
        match tag {
            1 => s.revision = fields(v.bytes()).find(|h| h.0 == 3).map_or(0, |h| h.1.uint()),
            2 => s.succeeded = v.uint() != 0,
            3 => {
                s.responses += 1;
                if let Some(r) = fields(v.bytes()).find(|f| f.0 == 1) {
                    s.mod_revision = range_summary(r.1.bytes()).mod_revision;
                }
            }
            _ => {}
        }
    }
    s
}

pub(crate) enum WatchUpdate<'a> {
    Created,
    Canceled,
    /// watch id, mod_revision, value
    Event(u64, u64, &'a [u8]),
}

pub(crate) fn watch_response(resp: &[u8], mut f: impl FnMut(WatchUpdate<'_>)) {
    let mut id = 0;
    for (tag, v) in fields(resp) {
        match tag {
            2 => id = v.uint(),
            3 if v.uint() != 0 => f(WatchUpdate::Created),
            4 if v.uint() != 0 => f(WatchUpdate::Canceled),
            11 => {
                if let Some(kv) = fields(v.bytes()).find(|e| e.0 == 2) {
                    let (mut rev, mut value) = (0, &[][..]);
                    for (t, v) in fields(kv.1.bytes()) {
                        match t {
                            3 => rev = v.uint(),
                            5 => value = v.bytes(),
                            _ => {}
                        }
                    }
                    f(WatchUpdate::Event(id, rev, value));
                }
            }
            _ => {}
        }
    }
}

/// The response to a grant, a keepalive or a time-to-live request: (ID, TTL).
pub(crate) fn lease(resp: &[u8]) -> (u64, u64) {
    let (mut id, mut ttl) = (0, 0);
    for (tag, v) in fields(resp) {
        match tag {
            2 => id = v.uint(),
            3 => ttl = v.uint(),
            _ => {}
        }
    }
    (id, ttl)
}

/// Whether a leader's RedundancyResponse has an active witness that commits do not depend on.
pub(crate) fn is_redundant(resp: &[u8]) -> bool {
    let is_set = |message: &[u8], tag| fields(message).any(|f| f.0 == tag && f.1.uint() != 0);
    let is_degraded = is_set(resp, 4);
    // WitnessStatus { is_active = 2, match_index = 3 }
    let mut witnesses = fields(resp).filter(|f| f.0 == 2).map(|f| f.1.bytes());
    !is_degraded && witnesses.any(|witness| is_set(witness, 2) && is_set(witness, 3))
}

#[derive(Default, Debug)]
pub(crate) struct Status {
    pub(crate) member: u64,
    pub(crate) leader: u64,
    pub(crate) version: String,
    pub(crate) db_size: u64,
    pub(crate) index: u64,
    pub(crate) applied: u64,
    pub(crate) term: u64,
    pub(crate) is_learner: bool,
    pub(crate) revision: u64,
}

pub(crate) fn status(resp: &[u8]) -> Status {
    let mut s = Status::default();
    for (tag, v) in fields(resp) {
        match tag {
            1 => {
                for (t, v) in fields(v.bytes()) {
                    match t {
                        2 => s.member = v.uint(),
                        3 => s.revision = v.uint(),
                        _ => {}
                    }
                }
            }
            2 => s.version = String::from_utf8_lossy(v.bytes()).into_owned(),
            3 => s.db_size = v.uint(),
            4 => s.leader = v.uint(),
            5 => s.index = v.uint(),
            6 => s.term = v.uint(),
            7 => s.applied = v.uint(),
            10 => s.is_learner = v.uint() != 0,
            _ => {}
        }
    }
    s
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compare_and_swap_is_encoded_as_by_protoc() {
        let (mut b, mut s) = (Vec::new(), Vec::new());
        txn_cas(&mut b, &mut s, b"k", b"v", 0);
        // As protoc encodes compare{target:MOD key:"k" mod_revision:0}
        // success{request_put{key:"k" value:"v"}} failure{request_range{key:"k"}}.
        assert_eq!(
            b,
            [
                0x0a, 7, 0x10, 2, 0x1a, 1, b'k', 0x30, 0, //
                0x12, 8, 0x12, 6, 0x0a, 1, b'k', 0x12, 1, b'v', //
                0x1a, 5, 0x0a, 3, 0x0a, 1, b'k'
            ]
        );
    }

    #[test]
    fn a_list_continues_after_the_last_key_of_a_page() {
        let page = [0x12, 3, 0x0a, 1, b'a', 0x12, 3, 0x0a, 1, b'b', 0x18, 1];
        assert_eq!(next_page_key(&page).unwrap(), b"b\0");
        assert_eq!(next_page_key(&page[..10]), None);
    }

    #[test]
    fn prefix_ends() {
        assert_eq!(prefix_end(b"a/"), b"a0");
        assert_eq!(prefix_end(&[1, 0xff]), [2]);
        assert_eq!(prefix_end(&[0xff]), [0]);
    }
}
