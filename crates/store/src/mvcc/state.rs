//! The store's state and the writes that change it. All of this code runs under the state lock, on
//! the apply thread.

use std::{iter, path::PathBuf, sync::Arc};

use bytes::Bytes;

use crate::{
    api::{
        compressed::Values,
        range_end::Span,
        request::{
            CompactRequest, Compare, CompareTarget, DeleteRangeRequest, PutRequest, RangeRequest,
            Request, RequestOp, TxnRequest,
        },
        response::{
            CompactResponse, DeleteRangeResponse, KeyValue, PutResponse, RangeResponse, Response,
        },
    },
    error::{Fatal, StoreError},
    index::{Hit, KeyEntry, KeyIndex},
    leases::LeaseKeys,
    mvcc::{
        capacity::{WriteLimits, WriteOp},
        deferred::{DeferredRead, IMMEDIATE_READ_BYTES},
        read::{Selection, key_value},
        response_limit::ResponseBudget,
    },
    storage::{
        frame::Position,
        location::Location,
        record::{Event, Revision, Version},
        segment::Segment,
        segments::Segments,
        tables::Tables,
        tail::Tail,
    },
    store::{ReadBounds, STEP_KEYS},
    watch::{PendingEvents, WatchEvent},
};

/// A put with a larger value is not brief.
const BRIEF_BYTES_MAX: usize = 16 << 10;

/// A transaction with more comparisons and operations is not brief.
const BRIEF_OPS_MAX: usize = 8;

/// The data that the state lock protects.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) index: KeyIndex,
    /// The unflushed frames.
    pub(crate) tail: Tail,
    /// The segment files and their usage.
    pub(crate) segments: Segments,
    /// The position of the last applied command. The files lag behind it by the contents of `tail`.
    pub(crate) position: Position,
    /// The last frame that is known to be durable.
    pub(crate) durable_frame: u64,
    /// [`RESPONSE_BYTES_MAX`](crate::mvcc::response_limit::RESPONSE_BYTES_MAX), except in tests.
    pub(crate) response_bytes_max: usize,
    pub(crate) limits: WriteLimits,
    pub(crate) leases: LeaseKeys,
    pub(crate) tables: Tables,
    /// The watch events to publish at the end of the batch.
    pub(crate) watch_events: PendingEvents,
    /// The deferred reads for the response of the last applied command.
    pub(crate) deferred_reads: Vec<DeferredRead>,
}

impl State {
    /// Applies one command.
    ///
    /// A rejected command has no effect. After [`StoreError::Fatal`], the state may be partly
    /// updated, and the caller must never expose it again.
    pub(crate) fn apply(&mut self, request: &Request) -> Result<Response, StoreError> {
        self.apply_within(request, u64::MAX, Values::Plain)
    }

    /// Like [`apply`](Self::apply), but a transaction may copy only `copied_max` value bytes.
    pub(crate) fn apply_within(
        &mut self,
        request: &Request,
        copied_max: u64,
        values: Values,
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
                self.write(|write| write.put(put, values)).map(Response::Put)
            }
            Request::DeleteRange(delete) => {
                let mut measure = ResponseBudget::new(self);
                measure.delete_range(delete)?;
                self.reserve_ops(iter::once(WriteOp::Delete(delete)), u64::MAX)?;
                self.write(|write| write.delete_range(delete)).map(Response::DeleteRange)
            }
            Request::Txn(txn) => {
                let plan = self.plan(txn)?;
                let path = Self::path(txn, &plan);
                self.check_response_size(path.iter().copied())?;
                self.reserve_ops(path.iter().copied().filter_map(WriteOp::of), copied_max)?;
                let mut response = self.write(|write| write.txn(txn, &plan, values))?;
                response.revision = self.position.revision;
                Ok(Response::Txn(response))
            }
            Request::Compact(compact) => self.compact(*compact).map(Response::Compact),
        }
    }

    /// Whether a request touches only a few keys and needs no immediate disk read.
    pub(crate) fn is_brief(&self, request: &Request) -> bool {
        match request {
            Request::Put(put) => self.is_brief_put(put),
            Request::DeleteRange(delete) => self.is_brief_deletion(delete),
            Request::Txn(TxnRequest { compare, success, failure }) => {
                compare.len() + success.len() + failure.len() <= BRIEF_OPS_MAX
                    && compare.iter().all(|compare| self.is_brief_guard(compare))
                    && success.iter().chain(failure).all(|op| match op {
                        // Reads from disk are deferred.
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
            && (!needs_prev && !self.is_prev_watched(&put.key) || self.is_in_memory(&put.key))
    }

    fn is_brief_deletion(&self, delete: &DeleteRangeRequest) -> bool {
        delete.range_end.is_empty()
            && (!self.is_prev_watched(&delete.key) || self.is_in_memory(&delete.key))
    }

    fn is_brief_guard(&self, compare: &Compare) -> bool {
        let needs_value = matches!(compare.target, CompareTarget::Value(_));
        compare.range_end.is_empty() && (!needs_value || self.is_in_memory(&compare.key))
    }

    /// Whether a watcher of the key has requested previous values.
    fn is_prev_watched(&self, key: &[u8]) -> bool {
        self.watch_events.interest(key) == Some(true)
    }

    /// Whether the key is absent or its value is cached.
    fn is_in_memory(&self, key: &[u8]) -> bool {
        let hit = self.index.get(key).and_then(|entry| entry.at(i64::MAX));
        hit.is_none_or(|hit| hit.value.is_some())
    }

    /// Appends a frame with the current position, unless the last frame already has it.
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
        let mut write =
            Write { main, next_sub: 0, ops: 0, bytes_left: IMMEDIATE_READ_BYTES, state: self };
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

/// The writes of one command, which share a revision and have consecutive sub revisions.
pub(crate) struct Write<'a> {
    state: &'a mut State,
    /// The revision of the writes, if there are any.
    main: i64,
    next_sub: u32,
    /// The number of completed operations.
    ops: usize,
    /// The response bytes that may still be copied under the lock.
    bytes_left: usize,
}

impl Write<'_> {
    /// The revision for a response header: the new one after the first write, and the current one
    /// before it.
    fn revision(&self) -> i64 {
        if self.next_sub == 0 { self.main - 1 } else { self.main }
    }

    /// Reads a range, including the earlier writes of this command. Its revision must be valid.
    pub(crate) fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse, Fatal> {
        let response = self.read(request)?;
        self.ops += 1;
        Ok(response)
    }

    /// Reads the result of an operation. If it is on disk or too large to copy under the lock,
    /// defers the read and returns an empty response.
    fn read(&mut self, request: &RangeRequest) -> Result<RangeResponse, Fatal> {
        let current = self.revision();
        let at = if request.revision <= 0 { current } else { request.revision };
        let bounds = ReadBounds { bytes_max: self.bytes_left, ..ReadBounds::NONE };
        let mut selection = Selection::new(request, at, current).within(bounds);
        let is_inline = !selection.may_rank_from_files();
        while is_inline
            && !selection.advance(self.state, STEP_KEYS)?
            && selection.needed() <= self.bytes_left
        {}
        if is_inline && selection.needed() <= self.bytes_left && !selection.reads_files() {
            self.bytes_left -= selection.needed();
            return selection.finish(&mut Vec::new()).map_err(StoreError::only_fatal);
        }
        let before = if request.revision <= 0 {
            Revision { main: self.main, sub: self.next_sub }
        } else {
            Revision { main: at + 1, sub: 0 }
        };
        self.state.deferred_reads.push(DeferredRead {
            op: self.ops,
            request: request.clone(),
            current,
            before,
        });
        Ok(RangeResponse::default())
    }

    /// Reads keys before the current operation changes them.
    fn read_prev(&mut self, key: &Bytes, range_end: &Bytes) -> Result<Vec<KeyValue>, Fatal> {
        let (key, range_end) = (key.clone(), range_end.clone());
        self.read(&RangeRequest { key, range_end, ..RangeRequest::default() }).map(|read| read.kvs)
    }

    /// Applies a validated put.
    pub(crate) fn put(
        &mut self,
        request: &PutRequest,
        values: Values,
    ) -> Result<PutResponse, Fatal> {
        let interest = self.state.watch_events.on_write(self.main, &request.key);
        let wants_prev = interest.unwrap_or(false);
        let prev =
            if wants_prev { self.newest(&request.key, |it| it.to_key_value())? } else { None };
        let copy = |event: Event<'_>| Ok((event.value.to_vec(), event.is_compressed));
        let kept = if request.ignore_value { self.newest(&request.key, copy)? } else { None };
        let prev_kv = match &prev {
            _ if !request.prev_kv => None,
            Some(prev) if prev.value.len() <= self.bytes_left => {
                self.bytes_left -= prev.value.len();
                Some(prev.clone())
            }
            _ => self.read_prev(&request.key, &Bytes::new())?.pop(),
        };
        let (value, is_compressed) = match &kept {
            Some((value, is_compressed)) => (&value[..], *is_compressed),
            None => values.stored(&request.value),
        };
        let lease = if request.ignore_lease {
            let live = self.state.index.get(&request.key).and_then(KeyEntry::live);
            live.map_or(request.lease, |version| version.lease)
        } else {
            request.lease
        };
        let at = self.next();
        let State { index, tail, watch_events, leases, .. } = &mut *self.state;
        let mut event =
            Event { version: Version::default(), key: &request.key, value, is_compressed };
        let old_lease = index.put(&request.key, at, lease, value, |version| {
            event.version = *version;
            tail.push(&event)
        });
        if interest.is_some() {
            // Copied, because the request may share a much larger buffer.
            watch_events.push(WatchEvent::new(event.to_key_value()?, prev));
        }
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
        let State { index, tail, segments, watch_events, leases, .. } = &mut *self.state;
        index.delete(Span::new(&request.key, &request.range_end), |key, entry| {
            let at = Revision { main: self.main, sub: self.next_sub };
            let version = Version::tombstone(at);
            if let Some(wants_prev) = watch_events.on_write(at.main, key) {
                // As in etcd, a put by the same transaction is not the previous value.
                let hit = entry.at(at.main - 1).filter(|_| wants_prev);
                let prev = hit.map(|hit| complete(tail, segments, key, hit)).transpose()?;
                watch_events.push(WatchEvent::new(key_value(key, &version, Bytes::new()), prev));
            }
            leases.move_key(key, entry.live().map_or(0, |live| live.lease), 0);
            self.next_sub = next_sub(self.next_sub);
            response.deleted += 1;
            Ok::<_, Fatal>((at, tail.push(&Event::plain(version, key, &[]))))
        })?;
        self.ops += 1;
        response.revision = self.revision();
        Ok(response)
    }

    /// The first key that is still attached to a lease.
    pub(crate) fn first_key_of(&self, lease: i64) -> Option<Bytes> {
        self.state.leases.keys_of(lease).next().cloned()
    }

    /// Converts the newest version of a key, including the earlier writes of this command.
    fn newest<T>(
        &self,
        key: &[u8],
        convert: impl FnOnce(Event<'_>) -> Result<T, Fatal>,
    ) -> Result<Option<T>, Fatal> {
        let Some(hit) = self.state.index.get(key).and_then(|entry| entry.at(i64::MAX)) else {
            return Ok(None);
        };
        with_event(&self.state.tail, &self.state.segments, key, hit, convert).map(Some)
    }

    fn next(&mut self) -> Revision {
        let at = Revision { main: self.main, sub: self.next_sub };
        self.next_sub = next_sub(self.next_sub);
        at
    }
}

/// Builds the key-value pair of a version from the cache, the write buffer or a segment. The state
/// lock must be held, so that the record cannot be relocated.
pub(crate) fn complete(
    tail: &Tail,
    segments: &Segments,
    key: &[u8],
    hit: Hit<'_>,
) -> Result<KeyValue, Fatal> {
    with_event(tail, segments, key, hit, |event| event.to_key_value())
}

/// Like [`complete`], but passes the event to `convert` as it is stored.
fn with_event<T>(
    tail: &Tail,
    segments: &Segments,
    key: &[u8],
    hit: Hit<'_>,
    convert: impl FnOnce(Event<'_>) -> Result<T, Fatal>,
) -> Result<T, Fatal> {
    if let Some(event) = hit.cached(key) {
        return convert(event);
    }
    let mut buf = Vec::new();
    let event = match tail.find(hit.location)? {
        Some(event) => event,
        None => file_of(segments, hit.location)?.read(hit.location, &mut buf)?,
    };
    convert(event)
}

/// The file that contains a record.
pub(crate) fn file_of(segments: &Segments, location: Location) -> Result<&Arc<Segment>, Fatal> {
    segments.file(location).ok_or_else(|| Fatal::Corrupt {
        file: PathBuf::new(),
        offset: u64::from(location.offset),
        what: format!("the index refers to missing segment {}", location.segment),
    })
}

fn next_sub(sub: u32) -> u32 {
    sub.checked_add(1).expect("the sub revision cannot overflow")
}
