//! The naive reference model: the full state after each revision, and a literal implementation of
//! etcd's rules.
//!
//! It shares no code with the store and has no optimizations: every request scans a map.

use std::{borrow::Cow, collections::BTreeMap};

use kontiki_store::{
    Bytes, CompactResponse, Compare, CompareResult, CompareTarget, DeleteRangeResponse, KeyValue,
    PutRequest, PutResponse, RangeRequest, RangeResponse, Request, RequestOp, Response, ResponseOp,
    SortOrder, SortTarget, TxnRequest, TxnResponse,
};

/// All live keys at one revision.
pub(crate) type Keys = BTreeMap<Bytes, KeyValue>;

/// An error, as the name of its `StoreError` variant.
pub(crate) type Rejection = &'static str;

/// Provides the state at each revision.
pub(crate) trait Past {
    /// The current revision, and the compact revision.
    fn revisions(&self) -> (i64, i64);

    /// Returns all keys at a readable revision.
    fn keys(&self, revision: i64) -> Cow<'_, Keys>;

    /// Executes a range request.
    fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Rejection> {
        let (revision, compact_revision) = self.revisions();
        let at = if request.revision <= 0 { revision } else { request.revision };
        if at > revision {
            return Err("FutureRevision");
        }
        if at < compact_revision {
            return Err("Compacted");
        }
        Ok(select(&self.keys(at), request, revision))
    }
}

/// The whole state after each revision.
#[derive(Clone, Debug)]
pub(crate) struct Model {
    pub(crate) revision: i64,
    pub(crate) compact_revision: i64,
    history: BTreeMap<i64, Keys>,
}

impl Past for Model {
    fn revisions(&self) -> (i64, i64) {
        (self.revision, self.compact_revision)
    }

    fn keys(&self, revision: i64) -> Cow<'_, Keys> {
        Cow::Borrowed(&self.history[&revision])
    }
}

impl Model {
    pub(crate) fn new() -> Self {
        Self { revision: 1, compact_revision: -1, history: BTreeMap::from([(1, Keys::new())]) }
    }

    pub(crate) fn apply(&mut self, request: &Request) -> Result<Response, Rejection> {
        let Applied { response, keys, changes } = apply(self, request)?;
        if let Request::Compact(compact) = request {
            self.compact_revision = compact.revision;
        }
        if !changes.is_empty() {
            self.revision += 1;
            self.history.insert(self.revision, keys);
        }
        Ok(response)
    }

    pub(crate) fn txn_read(&self, txn: &TxnRequest) -> Result<TxnResponse, Rejection> {
        match apply(self, &Request::Txn(txn.clone()))?.response {
            Response::Txn(response) => Ok(response),
            other => panic!("{other:?}"),
        }
    }
}

/// The response and effects of a command.
#[derive(Debug)]
pub(crate) struct Applied {
    pub(crate) response: Response,
    /// All keys after the command.
    keys: Keys,
    /// The command's writes in order, with `None` for a deletion.
    pub(crate) changes: Vec<(Bytes, Option<KeyValue>)>,
}

/// Computes the result of a command without modifying the model.
pub(crate) fn apply(past: &dyn Past, request: &Request) -> Result<Applied, Rejection> {
    let (revision, compact_revision) = past.revisions();
    let keys = past.keys(revision).into_owned();
    let mut run = Run { keys, begin: revision, changes: Vec::new() };
    let response = match request {
        Request::Put(put) => {
            if put.lease != 0 {
                return Err("LeaseNotFound");
            }
            if (put.ignore_value || put.ignore_lease) && !run.keys.contains_key(&put.key) {
                return Err("KeyNotFound");
            }
            Response::Put(run.put(put))
        }
        Request::DeleteRange(delete) => {
            Response::DeleteRange(run.delete(&delete.key, &delete.range_end, delete.prev_kv))
        }
        Request::Txn(txn) => {
            let (before, mut ops) = (run.keys.clone(), Vec::new());
            let tree = choose(&before, txn, &mut ops);
            check(past, &before, &ops)?;
            let mut response = run.txn(past, &before, txn, &tree);
            response.revision = run.revision();
            Response::Txn(response)
        }
        Request::Compact(compact) => {
            if compact.revision <= compact_revision {
                return Err("Compacted");
            }
            if compact.revision > revision {
                return Err("FutureRevision");
            }
            Response::Compact(CompactResponse { revision })
        }
    };
    Ok(Applied { response, keys: run.keys, changes: run.changes })
}

/// Returns the branches taken, in preorder, and appends the operations that will run to `ops`.
fn choose<'a>(before: &Keys, txn: &'a TxnRequest, ops: &mut Vec<&'a RequestOp>) -> Vec<bool> {
    let succeeded = txn.compare.iter().all(|guard| holds(before, guard));
    let mut tree = vec![succeeded];
    for op in if succeeded { &txn.success } else { &txn.failure } {
        match op {
            RequestOp::Txn(nested) => tree.extend(choose(before, nested, ops)),
            _ => ops.push(op),
        }
    }
    tree
}

fn check(past: &dyn Past, before: &Keys, ops: &[&RequestOp]) -> Result<(), Rejection> {
    let (revision, compact_revision) = past.revisions();
    let mut alive: Vec<Bytes> = before.keys().cloned().collect();
    for op in ops {
        match op {
            RequestOp::Put(put) => {
                if put.lease != 0 {
                    return Err("LeaseNotFound");
                }
                if (put.ignore_value || put.ignore_lease) && !alive.contains(&put.key) {
                    return Err("KeyNotFound");
                }
                alive.push(put.key.clone());
            }
            RequestOp::DeleteRange(delete) => {
                alive.retain(|key| !is_in(key, &delete.key, &delete.range_end));
            }
            _ => {}
        }
        if let RequestOp::Range(range) = op
            && range.revision != 0
        {
            if range.revision > revision {
                return Err("FutureRevision");
            }
            if range.revision < compact_revision {
                return Err("Compacted");
            }
        }
    }
    Ok(())
}

/// The state of a command during execution.
struct Run {
    keys: Keys,
    begin: i64,
    changes: Vec<(Bytes, Option<KeyValue>)>,
}

impl Run {
    fn revision(&self) -> i64 {
        self.begin + i64::from(!self.changes.is_empty())
    }

    fn put(&mut self, put: &PutRequest) -> PutResponse {
        let prev = self.keys.get(&put.key).cloned();
        let old = prev.clone().unwrap_or_default();
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: if prev.is_some() { old.create_revision } else { self.begin + 1 },
            mod_revision: self.begin + 1,
            version: old.version + 1,
            value: if put.ignore_value { old.value } else { put.value.clone() },
            lease: if put.ignore_lease { old.lease } else { put.lease },
        };
        self.changes.push((put.key.clone(), Some(kv.clone())));
        self.keys.insert(put.key.clone(), kv);
        PutResponse { revision: self.revision(), prev_kv: prev.filter(|_| put.prev_kv) }
    }

    fn delete(&mut self, key: &Bytes, range_end: &Bytes, prev_kv: bool) -> DeleteRangeResponse {
        let gone: Vec<KeyValue> =
            self.keys.values().filter(|kv| is_in(&kv.key, key, range_end)).cloned().collect();
        for kv in &gone {
            self.keys.remove(&kv.key);
            self.changes.push((kv.key.clone(), None));
        }
        DeleteRangeResponse {
            revision: self.revision(),
            deleted: i64::try_from(gone.len()).unwrap(),
            prev_kvs: if prev_kv { gone } else { Vec::new() },
        }
    }

    fn txn(
        &mut self,
        past: &dyn Past,
        before: &Keys,
        txn: &TxnRequest,
        tree: &[bool],
    ) -> TxnResponse {
        let mut rest = &tree[1..];
        let mut responses = Vec::new();
        for op in if tree[0] { &txn.success } else { &txn.failure } {
            responses.push(match op {
                RequestOp::Range(range) => {
                    let keys = if range.revision <= 0 {
                        Cow::Borrowed(&self.keys)
                    } else {
                        past.keys(range.revision)
                    };
                    ResponseOp::Range(select(&keys, range, self.revision()))
                }
                RequestOp::Put(put) => ResponseOp::Put(self.put(put)),
                RequestOp::DeleteRange(delete) => ResponseOp::DeleteRange(self.delete(
                    &delete.key,
                    &delete.range_end,
                    delete.prev_kv,
                )),
                RequestOp::Txn(nested) => {
                    let taken = choose(before, nested, &mut Vec::new()).len();
                    let response = self.txn(past, before, nested, &rest[..taken]);
                    rest = &rest[taken..];
                    ResponseOp::Txn(response)
                }
                RequestOp::Empty => panic!("never generated"),
            });
        }
        TxnResponse { revision: 0, succeeded: tree[0], responses }
    }
}

fn is_in(key: &Bytes, first: &Bytes, end: &Bytes) -> bool {
    match &end[..] {
        b"" => key == first,
        b"\0" => key >= first,
        _ => key >= first && key < end,
    }
}

fn holds(keys: &Keys, guard: &Compare) -> bool {
    let mut found: Vec<KeyValue> =
        keys.values().filter(|kv| is_in(&kv.key, &guard.key, &guard.range_end)).cloned().collect();
    if found.is_empty() {
        if matches!(guard.target, CompareTarget::Value(_)) {
            return false;
        }
        found.push(KeyValue::default());
    }
    found.iter().all(|kv| {
        let order = match &guard.target {
            CompareTarget::Version(n) => kv.version.cmp(n),
            CompareTarget::Create(n) => kv.create_revision.cmp(n),
            CompareTarget::Mod(n) => kv.mod_revision.cmp(n),
            CompareTarget::Lease(n) => kv.lease.cmp(n),
            CompareTarget::Value(value) => kv.value.cmp(value),
            CompareTarget::Unknown => std::cmp::Ordering::Equal,
        };
        match guard.result {
            CompareResult::Equal => order.is_eq(),
            CompareResult::NotEqual => order.is_ne(),
            CompareResult::Greater => order.is_gt(),
            CompareResult::Less => order.is_lt(),
            CompareResult::Unknown => true,
        }
    })
}

fn select(keys: &Keys, request: &RangeRequest, revision: i64) -> RangeResponse {
    let mut kvs: Vec<KeyValue> = keys
        .values()
        .filter(|kv| is_in(&kv.key, &request.key, &request.range_end))
        .cloned()
        .collect();
    let count = i64::try_from(kvs.len()).unwrap();
    if request.count_only {
        return RangeResponse { revision, kvs: Vec::new(), more: false, count };
    }
    kvs.retain(|kv| {
        let (min_mod, max_mod) = (request.min_mod_revision, request.max_mod_revision);
        let (min_create, max_create) = (request.min_create_revision, request.max_create_revision);
        (min_mod == 0 || kv.mod_revision >= min_mod)
            && (max_mod == 0 || kv.mod_revision <= max_mod)
            && (min_create == 0 || kv.create_revision >= min_create)
            && (max_create == 0 || kv.create_revision <= max_create)
    });
    let passed = kvs.len();
    let RangeRequest { min_mod_revision, max_mod_revision, .. } = *request;
    let RangeRequest { min_create_revision, max_create_revision, .. } = *request;
    let filters = [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision];
    if let Ok(limit @ 1..) = usize::try_from(request.limit)
        && request.sort_order == SortOrder::None
        && filters == [0; 4]
    {
        kvs.truncate(limit.saturating_add(1)); // as in etcd
    }
    kvs.sort_by(|a, b| {
        let order = match request.sort_target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
            SortTarget::Unknown => panic!("never generated"),
        };
        if request.sort_order == SortOrder::Descend { order.reverse() } else { order }
    });
    let mut more = false;
    if let Ok(limit @ 1..) = usize::try_from(request.limit) {
        more = limit < passed;
        kvs.truncate(limit);
    }
    if request.keys_only {
        for kv in &mut kvs {
            kv.value = Bytes::new();
        }
    }
    RangeResponse { revision, kvs, more, count }
}
