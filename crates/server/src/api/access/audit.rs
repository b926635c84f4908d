//! Collects what a request does, and writes its audit record.
//!
//! The record belongs to the request's [`Permit`], so it is written even if the client cancels.
//!
//! A failed login names its user only if that user exists, because the name could be a mistyped
//! password. Leases that expire together are all recorded with the last of their revisions.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kontiki_store::{
    DeleteRangeRequest, LeaseResponse, Outcome, PutRequest, Request, RequestOp, Response,
    ResponseOp, TxnRequest, TxnResponse,
};
use tonic::{Code, Status};

use super::{
    Access, Permit,
    events::{Audited, Fields, hex},
};
use crate::{
    AuditLog,
    audit::line::Line,
    proto::etcdserverpb as pb,
    state::{
        auth::{Need, spans::span},
        service::Service,
    },
    status::{Failure, Refusal},
};

/// Anyone can send a request that is denied or ends before its authorization. Its record lists about
/// this much of the requested ranges.
const UNAUTHORIZED_BYTES_MAX: usize = 1024;

/// A record names about this much of the keys that were listed through a lease.
const LISTED_BYTES_MAX: usize = 64 << 10;

/// The errors with which a request is denied.
const DENIALS: [Refusal; 5] = [
    Refusal::PermissionDenied,
    Refusal::InvalidAuthToken,
    Refusal::AuthFailed,
    Refusal::AuthRevisionIsOld,
    Refusal::UserEmpty,
];

#[derive(Debug)]
pub(super) struct Audit {
    log: AuditLog,
    event: &'static str,
    /// This member's revision when the request arrived.
    prior_revision: i64,
    notes: Mutex<Notes>,
}

#[derive(Debug, Default)]
struct Notes {
    fields: Fields,
    /// The user of a login.
    user: Option<String>,
    /// The operations that were executed, once the outcome of a write is known.
    ops: Option<Vec<Op>>,
    /// The operations that a proposed write may execute.
    proposed: Vec<Op>,
    /// The audited keys that a response has listed.
    listed: Vec<Op>,
    /// The revision after the last command that was applied.
    revision: Option<i64>,
    result: Option<&'static str>,
}

#[derive(Debug)]
struct Op {
    kind: &'static str,
    key: Bytes,
    range_end: Bytes,
    lease: i64,
    keeps_lease: bool,
    deleted: Option<i64>,
}

impl Op {
    fn new(kind: &'static str, key: &Bytes, range_end: &Bytes) -> Self {
        Self {
            kind,
            key: key.clone(),
            range_end: range_end.clone(),
            lease: 0,
            keeps_lease: false,
            deleted: None,
        }
    }

    fn put(put: &PutRequest) -> Self {
        Self {
            lease: put.lease,
            keeps_lease: put.ignore_lease,
            ..Self::new("put", &put.key, &Bytes::new())
        }
    }

    fn delete(delete: &DeleteRangeRequest, deleted: Option<i64>) -> Self {
        Self { deleted, ..Self::new("delete", &delete.key, &delete.range_end) }
    }

    fn requested(need: &Need) -> Option<Self> {
        match need {
            Need::Read(range) => Some(Self::new("read", &range.key, &range.end)),
            Need::Write(range) => Some(Self::new("write", &range.key, &range.end)),
            _ => None,
        }
    }

    fn write(&self, line: &mut Line<'_>) {
        line.text("op", self.kind);
        line.text("key", &self.key);
        if !self.range_end.is_empty() {
            line.text("range_end", &self.range_end);
        }
        if self.lease != 0 {
            line.plain("lease", hex(self.lease));
        }
        if self.keeps_lease {
            line.number("ignore_lease", true);
        }
        if let Some(deleted) = self.deleted {
            line.number("deleted", deleted);
        }
    }
}

fn write_ops(ops: &[Op], bytes_max: usize, line: &mut Line<'_>) {
    let omitted = line.objects_within(bytes_max, "ops", ops, Op::write);
    if 0 < omitted {
        line.number("ops_omitted", omitted);
    }
}

fn response_of(outcome: &Outcome) -> Option<&Response> {
    match outcome {
        Outcome::Response(response) => Some(response),
        Outcome::Unread(unread) => Some(unread.response()),
        _ => None,
    }
}

fn revision_of(outcome: &Outcome) -> Option<i64> {
    if let Outcome::Lease(LeaseResponse::Done { revision }) | Outcome::Metadata { revision } =
        outcome
    {
        return Some(*revision);
    }
    Some(match response_of(outcome)? {
        Response::Put(it) => it.revision,
        Response::DeleteRange(it) => it.revision,
        Response::Txn(it) => it.revision,
        Response::Compact(it) => it.revision,
    })
}

fn add_executed(log: &AuditLog, request: &Request, outcome: &Outcome, ops: &mut Vec<Op>) {
    match (request, response_of(outcome)) {
        (Request::Put(put), _) => ops.push(Op::put(put)),
        (Request::DeleteRange(delete), Some(Response::DeleteRange(it))) => {
            ops.push(Op::delete(delete, Some(it.deleted)));
        }
        (Request::Txn(txn), Some(Response::Txn(response))) => add_branch(log, txn, response, ops),
        _ => {}
    }
}

/// A comparison reveals something about a key, so it is named if a read would be.
fn add_compared(log: &AuditLog, txn: &TxnRequest, ops: &mut Vec<Op>) {
    let selected = txn.compare.iter().filter(|it| is_selected(log, &it.key, &it.range_end));
    ops.extend(selected.map(|it| Op::new("compare", &it.key, &it.range_end)));
}

/// Adds the operations of both branches.
fn add_possible(log: &AuditLog, txn: &TxnRequest, ops: &mut Vec<Op>) {
    add_compared(log, txn, ops);
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            RequestOp::Range(range) => ops.push(Op::new("read", &range.key, &range.range_end)),
            RequestOp::Put(put) => ops.push(Op::put(put)),
            RequestOp::DeleteRange(delete) => ops.push(Op::delete(delete, None)),
            RequestOp::Txn(txn) => add_possible(log, txn, ops),
            RequestOp::Empty => {}
        }
    }
}

fn add_branch(log: &AuditLog, txn: &TxnRequest, response: &TxnResponse, ops: &mut Vec<Op>) {
    add_compared(log, txn, ops);
    let branch = if response.succeeded { &txn.success } else { &txn.failure };
    for pair in branch.iter().zip(&response.responses) {
        match pair {
            (RequestOp::Range(range), _) => ops.push(Op::new("read", &range.key, &range.range_end)),
            (RequestOp::Put(put), _) => ops.push(Op::put(put)),
            (RequestOp::DeleteRange(delete), ResponseOp::DeleteRange(it)) => {
                ops.push(Op::delete(delete, Some(it.deleted)));
            }
            (RequestOp::Txn(txn), ResponseOp::Txn(response)) => add_branch(log, txn, response, ops),
            _ => {}
        }
    }
}

/// Notes an applied write. Only the server's own writes have no `permit`.
pub(crate) fn note_write(
    service: &Service,
    permit: Option<&Permit>,
    request: &Request,
    outcome: &Outcome,
) {
    match (permit, &service.settings.audit_log) {
        (Some(permit), Some(log)) => permit.note(|notes| {
            notes.proposed.clear();
            add_executed(log, request, outcome, notes.ops.get_or_insert_default());
        }),
        (None, Some(log)) => {
            let mut ops = Vec::new();
            add_executed(log, request, outcome, &mut ops);
            let event =
                if matches!(request, Request::Compact(_)) { "AutoCompact" } else { "LockCleanup" };
            log.record(event, |line| {
                if let Request::Compact(compact) = request {
                    line.plain("compact_revision", compact.revision);
                }
                line.objects("ops", &ops, Op::write);
                line.text("result", "ok");
                line.number("revision", revision_of(outcome).unwrap_or_default());
            });
        }
        (_, None) => {}
    }
}

/// Records the leases that an expiry command has ended. Without an `outcome`, it may still end any.
pub(crate) fn record_expiry(
    service: &Service,
    ids: impl Iterator<Item = i64>,
    outcome: Option<&Outcome>,
) {
    let Some(log) = &service.settings.audit_log else { return };
    let revision = outcome.and_then(revision_of);
    for id in ids.filter(|id| revision.is_none() || service.store.lease(*id).is_none()) {
        log.record("LeaseExpire", |line| {
            line.plain("lease", hex(id));
            line.text("result", revision.map_or("unknown", |_| "ok"));
            if let Some(revision) = revision {
                line.number("revision", revision);
            }
        });
    }
}

/// Whether reads of a range are recorded.
fn is_selected(log: &AuditLog, key: &Bytes, range_end: &Bytes) -> bool {
    log.read_prefixes().iter().any(|prefix| overlaps(key, range_end, prefix))
}

/// Whether a range contains a key with `prefix`.
fn overlaps(key: &Bytes, range_end: &Bytes, prefix: &Bytes) -> bool {
    span(key, range_end).is_some_and(|(start, end)| {
        start.starts_with(prefix) || (start < prefix && end.is_none_or(|end| *prefix < end))
    })
}

impl Audit {
    pub(super) fn begin<M: Audited>(service: &Service, message: &M) -> Option<Box<Self>> {
        let log = service.settings.audit_log.clone()?;
        let notes = Mutex::new(Notes { fields: message.fields(), ..Notes::default() });
        Some(Box::new(Self {
            log,
            event: M::EVENT,
            prior_revision: service.store.revision(),
            notes,
        }))
    }

    fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Permit {
    fn note(&self, note: impl FnOnce(&mut Notes)) {
        if let Some(audit) = &self.audit {
            note(&mut audit.notes());
        }
    }

    pub(super) fn note_outcome(&self, outcome: &Outcome) {
        self.note(|notes| notes.revision = revision_of(outcome));
    }

    /// Notes a write before it is proposed, in case its client does not wait for the outcome.
    pub(crate) fn note_proposal(&self, request: &Request) {
        let Some(audit) = &self.audit else { return };
        let ops = &mut audit.notes().proposed;
        ops.clear();
        match request {
            Request::Put(put) => ops.push(Op::put(put)),
            Request::DeleteRange(delete) => ops.push(Op::delete(delete, None)),
            Request::Txn(txn) => add_possible(&audit.log, txn, ops),
            Request::Compact(_) => {}
        }
    }

    /// Notes the keys that a response reveals, although the request names no range.
    pub(crate) fn note_listed(&self, keys: &[Bytes]) {
        let Some(audit) = &self.audit else { return };
        let single = Bytes::new();
        let selected = keys.iter().filter(|key| is_selected(&audit.log, key, &single));
        audit.notes().listed = selected.map(|key| Op::new("read", key, &single)).collect();
    }

    pub(crate) fn note_lease(&self, id: i64) {
        self.note(|notes| notes.fields.push(("lease", hex(id).into())));
    }

    pub(crate) fn note_login(&self, user: &str) {
        self.note(|notes| notes.user = Some(user.to_owned()));
    }

    fn is_write(&self) -> bool {
        matches!(self.needs.access, Access::Write | Access::Change)
    }

    /// Whether the request is recorded even if it is not denied.
    fn is_audited(&self, audit: &Audit, notes: &Notes) -> bool {
        let is_selected = |need: &Need| matches!(need, Need::Read(it) if is_selected(&audit.log, &it.key, &it.end));
        match audit.event {
            pb::LeaseKeepAliveRequest::EVENT => false,
            pb::AuthenticateRequest::EVENT | pb::SnapshotRequest::EVENT => true,
            _ => {
                self.is_write()
                    || !notes.listed.is_empty()
                    || self.needs.all.iter().any(is_selected)
            }
        }
    }

    /// Writes the audit record. After that, only the denial of a stream adds another.
    pub(crate) fn record(&self, failure: Option<&Failure>) {
        let Some(audit) = &self.audit else { return };
        let error = failure.map(|Failure(status)| status);
        let result = match error.map(|status| (status.code(), status.message())) {
            None => "ok",
            Some((_, message)) if DENIALS.iter().any(|it| it.message() == message) => "denied",
            Some((
                Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown,
                _,
            )) if self.is_write() && self.is_admitted => "unknown",
            Some(_) => "failed",
        };
        let mut notes = audit.notes();
        let previous = notes.result.replace(result);
        if previous != Some(result)
            && (result == "denied" || (previous.is_none() && self.is_audited(audit, &notes)))
        {
            audit.log.record(audit.event, |line| self.write_record(audit, &notes, error, line));
        }
    }

    fn write_requested(&self, bytes_max: usize, line: &mut Line<'_>) {
        let ops = Vec::from_iter(self.needs.all.iter().filter_map(Op::requested));
        write_ops(&ops, bytes_max, line);
    }

    fn write_record(
        &self,
        audit: &Audit,
        notes: &Notes,
        error: Option<&Status>,
        line: &mut Line<'_>,
    ) {
        let mut ops_bytes_max = usize::MAX;
        if !self.is_admitted || notes.result == Some("denied") {
            ops_bytes_max = UNAUTHORIZED_BYTES_MAX;
            line.make_brief();
        }
        if let Some(user) = notes.user.as_ref().or_else(|| Some(&self.identity.get()?.name)) {
            line.text("user", user);
        }
        if let Some(name) = self.caller.common_name.as_ref().or(self.caller.unused_name.as_ref()) {
            line.text("certificate", &**name);
        }
        if let Some(address) = self.caller.address {
            line.plain("client", address);
        }
        notes.fields.iter().for_each(|(name, value)| line.text(name, value));
        match &notes.ops {
            Some(ops) => line.objects("ops", ops, Op::write),
            None if notes.result == Some("unknown") && !notes.proposed.is_empty() => {
                line.objects("ops", &notes.proposed, Op::write);
            }
            None if notes.result == Some("ok") && !notes.listed.is_empty() => {
                write_ops(&notes.listed, LISTED_BYTES_MAX, line);
            }
            None => self.write_requested(ops_bytes_max, line),
        }
        line.text("result", notes.result.unwrap_or_default());
        if let Some(error) = error {
            line.text("error", error.message());
        }
        match notes.revision {
            Some(revision) => line.number("revision", revision),
            None => line.number("prior_revision", audit.prior_revision),
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.audit.as_ref().is_some_and(|audit| audit.notes().result.is_none()) {
            self.record(Some(&Status::cancelled("the request was canceled or timed out").into()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_is_selected_if_it_can_return_a_key_with_the_prefix() {
        let cases = [
            ("s/a", "", true),
            ("s", "", false),
            ("a", "s/", false),
            ("a", "s/a", true),
            ("\0", "\0", true),
            ("s0", "\0", false),
            ("s/b", "s/a", false),
        ];
        for (key, end, expected) in cases {
            assert_eq!(overlaps(&key.into(), &end.into(), &"s/".into()), expected, "{key} {end}");
        }
    }
}
