//! The state of the machine and the writes that change it. Everything here runs under the one
//! lock of the store, on the thread that applies.

use std::{iter, path::PathBuf, sync::Arc};

use bytes::Bytes;

use crate::{
    capacity::{WriteLimits, WriteOp},
    error::{Fatal, StoreError},
    frame::Position,
    index::{Hit, KeyEntry, KeyIndex},
    late::{AT_ONCE_BYTES, Late},
    leases::LeaseKeys,
    measure::Measure,
    range_end::Span,
    read::{Selection, key_value},
    record::{Event, Revision, Version},
    request::{
        CompactRequest, Compare, CompareTarget, DeleteRangeRequest, PutRequest, RangeRequest,
        Request, RequestOp, TxnRequest,
    },
    response::{
        CompactResponse, DeleteRangeResponse, KeyValue, PutResponse, RangeResponse, Response,
    },
    segment::{Place, Segment},
    segments::Segments,
    store::{ReadBounds, STEP_KEYS},
    tables::Tables,
    tail::Tail,
    watch::{News, WatchEvent},
};

/// What copies a larger value is not brief.
const BRIEF_BYTES_MAX: usize = 16 << 10;

/// A transaction with more guards and operations is not brief.
const BRIEF_OPS_MAX: usize = 8;

/// All that the lock guards.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) index: KeyIndex,
    /// What is not on disk yet.
    pub(crate) tail: Tail,
    /// What is, and how much of it is needed.
    pub(crate) segments: Segments,
    /// How far the commands in `index` go; the disk is behind by what is in `tail`.
    pub(crate) position: Position,
    /// The last frame that is known to be durable.
    pub(crate) durable_frame: u64,
    /// [`ANSWER_BYTES_MAX`](crate::measure::ANSWER_BYTES_MAX), but in tests.
    pub(crate) answer_bytes_max: usize,
    pub(crate) limits: WriteLimits,
    pub(crate) leases: LeaseKeys,
    pub(crate) tables: Tables,
    /// What watchers are to be told when the batch is applied.
    pub(crate) news: News,
    /// What the command that was applied last returns, and is not read yet.
    pub(crate) late: Vec<Late>,
}

impl State {
    /// Applies one command.
    ///
    /// A refusal has changed nothing. [`StoreError::Fatal`] may have changed anything: the
    /// caller must let nobody see this state again.
    pub(crate) fn apply(&mut self, request: &Request) -> Result<Response, StoreError> {
        self.apply_within(request, u64::MAX)
    }

    /// Like [`apply`](Self::apply), but a transaction may copy only `copied_max` value bytes.
    pub(crate) fn apply_within(
        &mut self,
        request: &Request,
        copied_max: u64,
    ) -> Result<Response, StoreError> {
        match request {
            Request::Put(put) => {
                self.check_lease(put)?;
                if (put.ignore_value || put.ignore_lease)
                    && self.index.get(&put.key).and_then(KeyEntry::live).is_none()
                {
                    return Err(StoreError::KeyNotFound);
                }
                self.reserve_ops(iter::once(WriteOp::Put(put)), u64::MAX)?;
                self.write(|write| write.put(put)).map(Response::Put)
            }
            Request::DeleteRange(delete) => {
                let mut measure = Measure::new(self);
                measure.delete_range(delete)?;
                self.reserve_ops(iter::once(WriteOp::Delete(delete)), u64::MAX)?;
                self.write(|write| write.delete_range(delete)).map(Response::DeleteRange)
            }
            Request::Txn(txn) => {
                let plan = self.plan(txn)?;
                let path = Self::path(txn, &plan);
                self.check_answer(path.iter().copied())?;
                self.reserve_ops(path.iter().copied().filter_map(WriteOp::of), copied_max)?;
                let mut response = self.write(|write| write.txn(txn, &plan))?;
                response.revision = self.position.revision;
                Ok(Response::Txn(response))
            }
            Request::Compact(compact) => self.compact(*compact).map(Response::Compact),
        }
    }

    /// Whether a request is about a few keys, and no file has to be read for it now.
    pub(crate) fn is_brief(&self, request: &Request) -> bool {
        match request {
            Request::Put(put) => self.is_brief_put(put),
            Request::DeleteRange(delete) => self.is_brief_deletion(delete),
            Request::Txn(TxnRequest { compare, success, failure }) => {
                compare.len() + success.len() + failure.len() <= BRIEF_OPS_MAX
                    && compare.iter().all(|compare| self.is_brief_guard(compare))
                    && success.iter().chain(failure).all(|op| match op {
                        // What is on disk is read later.
                        RequestOp::Range(range) => range.range_end.is_empty(),
                        RequestOp::Put(put) => self.is_brief_put(put),
                        RequestOp::DeleteRange(delete) => self.is_brief_deletion(delete),
                        RequestOp::Txn(_) | RequestOp::Empty => false,
                    })
            }
            Request::Compact(_) => false,
        }
    }

    fn is_brief_put(&self, put: &PutRequest) -> bool {
        let needs_prev = put.ignore_value || put.ignore_lease;
        put.value.len() <= BRIEF_BYTES_MAX
            && (!needs_prev && !self.is_prev_watched(&put.key) || self.is_at_hand(&put.key))
    }

    fn is_brief_deletion(&self, delete: &DeleteRangeRequest) -> bool {
        delete.range_end.is_empty()
            && (!self.is_prev_watched(&delete.key) || self.is_at_hand(&delete.key))
    }

    fn is_brief_guard(&self, compare: &Compare) -> bool {
        let needs_value = matches!(compare.target, CompareTarget::Value(_));
        compare.range_end.is_empty() && (!needs_value || self.is_at_hand(&compare.key))
    }

    /// Whether a watcher is to be told what the key was before.
    fn is_prev_watched(&self, key: &[u8]) -> bool {
        self.news.interest(key) == Some(true)
    }

    /// Whether the value of a key is in memory, if it has one.
    fn is_at_hand(&self, key: &[u8]) -> bool {
        let hit = self.index.get(key).and_then(|entry| entry.at(i64::MAX));
        hit.is_none_or(|hit| hit.value.is_some())
    }

    /// Adds a frame that says how far the state goes, if none does.
    pub(crate) fn mark(&mut self) {
        self.roll_unless_fits(0);
        let trailer = self.tables.take_entries(self.tail.is_at_segment_start());
        self.tail.mark(&self.position, self.durable_frame, &trailer);
    }

    /// Runs the writes of one command under one revision.
    pub(crate) fn write<T>(
        &mut self,
        run: impl FnOnce(&mut Write<'_>) -> Result<T, Fatal>,
    ) -> Result<T, StoreError> {
        let main = self.position.revision + 1;
        let mut write = Write { main, next_sub: 0, ops: 0, bytes_left: AT_ONCE_BYTES, state: self };
        let result = run(&mut write)?;
        let revision = write.revision();
        self.position.revision = revision;
        Ok(result)
    }

    fn compact(&mut self, request: CompactRequest) -> Result<CompactResponse, StoreError> {
        let Position { revision, compact_revision, .. } = self.position;
        if request.revision <= compact_revision {
            return Err(StoreError::Compacted);
        }
        if revision < request.revision {
            return Err(StoreError::FutureRevision);
        }
        self.position.compact_revision = request.revision;
        Ok(CompactResponse { revision })
    }
}

/// The writes of one command: they share a revision and count their sub revisions.
pub(crate) struct Write<'a> {
    state: &'a mut State,
    /// The revision of the writes, if there are any.
    main: i64,
    next_sub: u32,
    /// How many operations have run.
    ops: usize,
    /// What may still be copied at once.
    bytes_left: usize,
}

impl Write<'_> {
    /// The revision that a response shows: the new one after the first write, the current one
    /// before.
    fn revision(&self) -> i64 {
        if self.next_sub == 0 { self.main - 1 } else { self.main }
    }

    /// A read that sees the writes before it. Its revision has been checked.
    pub(crate) fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse, Fatal> {
        let response = self.read(request)?;
        self.ops += 1;
        Ok(response)
    }

    /// What an operation returns; nothing yet, if it is too large to be copied under the lock, or on
    /// disk.
    fn read(&mut self, request: &RangeRequest) -> Result<RangeResponse, Fatal> {
        let current = self.revision();
        let at = if request.revision <= 0 { current } else { request.revision };
        let bounds = ReadBounds { bytes_max: self.bytes_left, ..ReadBounds::NONE };
        let mut selection = Selection::new(request, at, current).within(bounds);
        while !selection.advance(self.state, STEP_KEYS)? && selection.needed() <= self.bytes_left {}
        if selection.needed() <= self.bytes_left && !selection.reads_files() {
            self.bytes_left -= selection.needed();
            return selection.finish(&mut Vec::new()).map_err(StoreError::only_fatal);
        }
        let before = if request.revision <= 0 {
            Revision { main: self.main, sub: self.next_sub }
        } else {
            Revision { main: at + 1, sub: 0 }
        };
        self.state.late.push(Late { op: self.ops, request: request.clone(), current, before });
        Ok(RangeResponse::default())
    }

    /// Keys as they are before this operation changes them.
    fn read_prev(&mut self, key: &Bytes, range_end: &Bytes) -> Result<Vec<KeyValue>, Fatal> {
        let (key, range_end) = (key.clone(), range_end.clone());
        self.read(&RangeRequest { key, range_end, ..RangeRequest::default() }).map(|read| read.kvs)
    }

    /// A put that has been checked.
    pub(crate) fn put(&mut self, request: &PutRequest) -> Result<PutResponse, Fatal> {
        let interest = self.state.news.interest(&request.key);
        let wants_prev = interest.unwrap_or(false);
        let needs_prev = request.ignore_value || wants_prev;
        let prev = if needs_prev { self.newest(&request.key)? } else { None };
        let prev_kv = match &prev {
            _ if !request.prev_kv => None,
            Some(prev) if prev.value.len() <= self.bytes_left => {
                self.bytes_left -= prev.value.len();
                Some(prev.clone())
            }
            _ => self.read_prev(&request.key, &Bytes::new())?.pop(),
        };
        let value = match &prev {
            Some(prev) if request.ignore_value => &prev.value,
            _ => &request.value,
        };
        let lease = if request.ignore_lease {
            let live = self.state.index.get(&request.key).and_then(KeyEntry::live);
            live.map_or(request.lease, |version| version.lease)
        } else {
            request.lease
        };
        let at = self.next();
        let State { index, tail, news, leases, .. } = &mut *self.state;
        let old_lease = index.put(&request.key, at, lease, value, |version| {
            if interest.is_some() {
                // Copied, because the request may share a much larger buffer.
                let kv = key_value(&request.key, version, Bytes::copy_from_slice(value));
                news.push(WatchEvent::new(kv, prev.clone().filter(|_| wants_prev)));
            }
            tail.push(&Event { version: *version, key: &request.key, value })
        });
        leases.move_key(&request.key, old_lease, lease);
        self.ops += 1;
        Ok(PutResponse { revision: self.revision(), prev_kv })
    }

    pub(crate) fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Fatal> {
        let mut response = DeleteRangeResponse::default();
        if request.prev_kv {
            response.prev_kvs = self.read_prev(&request.key, &request.range_end)?;
        }
        let (mut deleted, mut key_bytes, mut hashes, mut freed) = (0, 0, 0_u64, 0);
        let State { index, tail, segments, news, leases, .. } = &mut *self.state;
        for (key, entry) in index.span_mut(Span::new(&request.key, &request.range_end)) {
            let interest = news.interest(key).filter(|_| entry.live().is_some());
            let prev = match entry.at(i64::MAX) {
                Some(hit) if interest == Some(true) => Some(complete(tail, segments, key, hit)?),
                _ => None,
            };
            if let Some(live) = entry.live() {
                leases.move_key(key, live.lease, 0);
                let at = Revision { main: self.main, sub: self.next_sub };
                self.next_sub = next_sub(self.next_sub);
                let version = Version::tombstone(at);
                if let Some(wants_prev) = interest {
                    let kv = key_value(key, &version, Bytes::new());
                    news.push(WatchEvent::new(kv, prev.filter(|_| wants_prev)));
                }
                hashes = hashes.wrapping_add(entry.hash(key));
                freed += entry.delete(at, tail.push(&Event { version, key, value: &[] }));
                response.deleted += 1;
                deleted += 1;
                key_bytes += key.len();
            }
        }
        index.release(deleted, key_bytes, hashes, freed);
        self.ops += 1;
        response.revision = self.revision();
        Ok(response)
    }

    /// The newest version of a key, as this command has left it.
    fn newest(&self, key: &[u8]) -> Result<Option<KeyValue>, Fatal> {
        let Some(hit) = self.state.index.get(key).and_then(|entry| entry.at(i64::MAX)) else {
            return Ok(None);
        };
        complete(&self.state.tail, &self.state.segments, key, hit).map(Some)
    }

    fn next(&mut self) -> Revision {
        let at = Revision { main: self.main, sub: self.next_sub };
        self.next_sub = next_sub(self.next_sub);
        at
    }
}

/// What clients see of a version that was found, read from where it is. Under the lock: a record
/// is where the index says.
pub(crate) fn complete(
    tail: &Tail,
    segments: &Segments,
    key: &[u8],
    hit: Hit<'_>,
) -> Result<KeyValue, Fatal> {
    if let (Some(version), Some(value)) = (&hit.newest, hit.value) {
        return Ok(key_value(key, version, Bytes::copy_from_slice(value)));
    }
    let mut buf = Vec::new();
    let event = match tail.find(hit.place)? {
        Some(event) => event,
        None => file_of(segments, hit.place)?.read(hit.place, &mut buf)?,
    };
    Ok(key_value(key, &event.version, Bytes::copy_from_slice(event.value)))
}

/// The file that holds a record.
pub(crate) fn file_of(segments: &Segments, place: Place) -> Result<&Arc<Segment>, Fatal> {
    segments.file(place).ok_or_else(|| Fatal::Corrupt {
        file: PathBuf::new(),
        offset: u64::from(place.offset),
        what: format!("the index refers to missing segment {}", place.segment),
    })
}

fn next_sub(sub: u32) -> u32 {
    sub.checked_add(1).expect("the sub revision cannot overflow")
}
