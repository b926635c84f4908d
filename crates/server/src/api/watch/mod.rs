//! The `Watch` service. One task serves all watchers of a stream.
//!
//! Only a few frames are buffered for a slow client. Its remaining events stay in the store, which
//! tracks each watcher's position. Events are encoded only when there is memory for them.

mod outbox;
mod oversized;
mod provisional;

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use kontiki_store::{
    MissedEvents, ReadBounds, StoreError, Told, WatchEvent, WatchRequest, WatchStream, WatcherId,
};
use prost::Message as _;
use tokio::sync::{Notify, oneshot};
use tonic::{Code, Status};

use crate::{
    api::access::{Caller, Permit, StreamRequests},
    environment::BoxFuture,
    memory::clients::{Kept, Purpose, Share},
    net::grpc::{self, Delivery, Requests, ResponseSender},
    proto::etcdserverpb::{self as pb, watch_request::RequestUnion},
    state::{
        lanes::Lane,
        service::{MEMORY_INTERVAL, MEMORY_TIMEOUT, ReadFailure, Service, event_bytes_max},
    },
    status::{Failure, Refusal},
};
use outbox::{EncodedEvents, EventOptions, EventsSize, Outbox};
use oversized::Reader;
use provisional::Provisional;

/// The target size of a batch of events. A revision is never split between batches.
const BATCH_BYTES: usize = 1 << 20;

/// Smaller frames are not charged to the memory budget.
const CHARGED_BYTES_MIN: usize = 4 << 10;

/// A revision of history is read in parts if it exceeds this fraction of the event buffer. As many
/// reads can run at once.
const REVISION_DIVISOR: usize = 8;

/// The memory of a watcher here and in the store, and how many copies of its keys these keep.
const WATCHER_BYTES: usize = 1536;
const KEY_COPIES: usize = 3;

/// Events are encoded once this fraction of the clients' minimum is free, even if they need more. No
/// more may ever be free on a member that is full of watchers.
const AWAITED_DIVISOR: u64 = 8;

/// Events of a higher [`cost`] are encoded on another thread, to keep heartbeats on time.
const INLINE_COST_MAX: usize = 16 << 20;

/// The maximum number of revisions in one response of history, as in etcd.
const BATCH_REVISIONS_MAX: usize = 1000;

/// A stream stops reading requests while this many bytes of replies wait for its client.
const REPLY_BYTES_MAX: usize = 256 << 10;

/// The `watch_id` of responses that belong to no single watcher.
const NO_WATCHER: i64 = -1;

type WatchRequests = StreamRequests<pb::WatchRequest>;

/// Serves `Watch.Watch`.
pub(crate) async fn watch(
    service: Arc<Service>,
    caller: Caller,
    share: Arc<Share>,
    delivery: Delivery,
    requests: Requests<pb::WatchRequest>,
    responses: ResponseSender,
) {
    let notify = Arc::new(Notify::new());
    let (woken, wakeups) = (Arc::clone(&notify), Arc::clone(&service.wakeups));
    let connection = share.connection_id();
    let wake = move || wakeups.add(connection, &woken);
    let stream = service.store.open_watch_stream(Arc::new(wake));
    let session = Session {
        auth_version: service.auth.state().version,
        service,
        caller,
        buffers: share.charge_used(Purpose::Large, 0),
        share,
        delivery,
        stream: Arc::new(stream),
        notify,
        watchers: BTreeMap::new(),
        ids: BTreeMap::new(),
        provisional: Provisional::default(),
        next_id: 0,
        outbox: Outbox::default(),
        reply_bytes: 0,
        deferred: Vec::new(),
        oversized: None,
        lacks_memory: false,
        history_cost: 0,
        starved_since: None,
        behind: VecDeque::new(),
        reading: None,
        may_read_history: true,
        wants_progress: false,
    };
    session.run(StreamRequests::new(requests), responses).await;
}

/// One client's stream.
struct Session {
    service: Arc<Service>,
    caller: Caller,
    share: Arc<Share>,
    delivery: Delivery,
    stream: Arc<WatchStream>,
    /// Notified when a watcher has new events.
    notify: Arc<Notify>,
    watchers: BTreeMap<WatcherId, Watcher>,
    /// Maps the client's watch IDs to the store's.
    ids: BTreeMap<i64, WatcherId>,
    provisional: Provisional,
    next_id: i64,
    /// All watchers were authorized against this version of the auth table, or a later one.
    auth_version: i64,
    /// Encoded responses that are not sent yet.
    outbox: Outbox,
    /// The size of the responses without events that were queued since the outbox last had room.
    reply_bytes: usize,
    /// Must be encoded before anything else is added to the outbox.
    deferred: Vec<Batch>,
    /// The charge for `outbox` and `deferred`.
    buffers: Kept,
    /// Is sent once the outbox is empty. No other events are taken until it has been sent.
    oversized: Option<Oversized>,
    /// Events were left in the store, because there was no memory for their encoding.
    lacks_memory: bool,
    /// The cost of a batch of history that was discarded for that reason.
    history_cost: usize,
    /// When the stream first found no memory.
    starved_since: Option<Duration>,
    /// Watchers that wait for their history to be read.
    behind: VecDeque<WatcherId>,
    /// The watcher whose history is being read.
    reading: Option<WatcherId>,
    /// The outbox has had room since history was last queued. Without this, a slow client would
    /// buffer a batch of history for each of its watchers.
    may_read_history: bool,
    /// A progress request is pending.
    wants_progress: bool,
}

struct Watcher {
    /// The client's watch ID.
    id: i64,
    /// Checked again when the auth table changes.
    permit: Box<Permit>,
    /// The requested start revision.
    start: i64,
    wanted: EventOptions,
    /// Periodic progress notifications were requested.
    wants_progress: bool,
    /// Events were sent in the current progress interval.
    sent_events: bool,
    _memory: Kept,
}

/// etcd's cancel reason for an auth failure, or `None` for other failures.
fn denial(Failure(status): &Failure) -> Option<String> {
    let code = match status.code() {
        Code::PermissionDenied => "PermissionDenied",
        Code::Unauthenticated => "Unauthenticated",
        Code::InvalidArgument => "InvalidArgument",
        _ => return None,
    };
    Some(format!("rpc error: code = {code} desc = {}", status.message()))
}

/// The events of one response, before encoding.
struct Batch {
    watcher: WatcherId,
    header: pb::ResponseHeader,
    events: Vec<Arc<WatchEvent>>,
}

/// Past events for a watcher that is catching up.
struct History {
    missed: MissedEvents,
    /// A revision up to which these are all the events, or 0 if more may follow.
    complete_to: i64,
    /// The size of the oversized revision, unless there is none or its pin has ended.
    size: Option<EventsSize>,
}

/// A measured revision that does not fit into memory.
struct Oversized {
    watcher: WatcherId,
    missed: MissedEvents,
    size: EventsSize,
}

/// The result of reading a watcher's history.
type Read = Result<Result<History, StoreError>, Failure>;

/// The work that runs concurrently with a session.
#[derive(Default)]
struct Tasks {
    reading: Option<BoxFuture<'static, Read>>,
    /// Sends an oversized revision, and has the stream to itself.
    sending: Option<BoxFuture<'static, Result<(), Failure>>>,
    memory_backoff: Option<BoxFuture<'static, ()>>,
}

/// Starts a task, which is canceled when the returned future is dropped.
///
/// A read holds the connection's turn in the bulk lane while it waits. If only the session polled it,
/// a session that awaits another bulk job would deadlock.
fn spawn<T: Send + 'static>(
    service: &Service,
    task: impl Future<Output = Result<T, Failure>> + Send + 'static,
) -> BoxFuture<'static, Result<T, Failure>> {
    let (mut sender, result) = oneshot::channel();
    service.env.spawn(Box::pin(async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            output = task => drop(sender.send(output)),
        }
    }));
    Box::pin(async move { result.await.unwrap_or_else(|_| Err(Refusal::Stopped.into())) })
}

impl Session {
    async fn run(mut self, mut requests: WatchRequests, responses: ResponseSender) {
        let service = Arc::clone(&self.service);
        let mut tasks = Tasks::default();
        let mut has_requests = true;
        let interval = service.settings.timing.watch_progress_interval;
        let mut progress = service.env.sleep(interval);
        let mut shutdown = pin!(service.shutdown.wait());
        let mut permissions = service.auth.changes();
        let end = loop {
            let is_idle = self.send_ready(&responses, &tasks);
            if !self.deferred.is_empty() {
                match self.encode_deferred().await {
                    Ok(()) => continue,
                    Err(failure) => break failure,
                }
            }
            if let Err(failure) = self.start_tasks(&responses, &mut tasks) {
                break failure;
            }
            tokio::select! {
                biased;
                () = &mut shutdown => break Refusal::Stopped.into(),
                request = requests.next(), if has_requests && self.accepts_requests() => match request {
                    Ok(Some(request)) => if let Err(failure) = self.on_request(request, &mut requests).await {
                        break failure;
                    },
                    Ok(None) => has_requests = false, // a half-closed stream still receives events
                    Err(failure) => break failure,
                },
                passed = self.provisional.pass_barrier(&service), if !self.provisional.is_empty() => {
                    if let Err(failure) = self.on_barrier(passed).await {
                        break failure;
                    }
                }
                Some(read) = maybe(&mut tasks.reading) => {
                    if let Err(failure) = read.and_then(|read| self.send_missed(read)) {
                        break failure;
                    }
                }
                Some(sent) = maybe(&mut tasks.sending) => {
                    tasks.sending = None;
                    match sent {
                        Ok(()) => self.end_oversized(),
                        Err(failure) => break failure,
                    }
                }
                permit = responses.reserve(), if !is_idle && tasks.memory_backoff.is_none() => {
                    let Ok(permit) = permit else { return };
                    match self.next_frame() {
                        Some(frame) => permit.send(Ok(frame)),
                        None if self.is_starved() => break out_of_memory(),
                        None => tasks.memory_backoff = Some(service.env.sleep(MEMORY_INTERVAL)),
                    }
                }
                Ok(()) = permissions.changed() => self.cancel_unauthorized(),
                Some(()) = maybe(&mut tasks.memory_backoff) => tasks.memory_backoff = None,
                () = self.notify.notified(), if is_idle => {}
                () = &mut progress => {
                    progress = service.env.sleep(interval);
                    self.send_progress();
                }
            }
        };
        drop(tasks);
        // This fails only if the client has disconnected.
        drop(responses.send(Err(end.0)).await);
    }

    /// Collects events, and returns `true` if there is nothing to send now.
    fn send_ready(&mut self, responses: &ResponseSender, tasks: &Tasks) -> bool {
        let is_idle = !self.collect() || tasks.sending.is_some();
        // Fast path: the client has usually read everything, so send without polling the rest.
        if !is_idle
            && tasks.memory_backoff.is_none()
            && let Ok(permit) = responses.try_reserve()
            && let Some(frame) = self.next_frame()
        {
            permit.send(Ok(frame));
            return !self.collect();
        }
        is_idle
    }

    /// Starts what the session has to wait for. Fails if it has waited too long for memory.
    fn start_tasks(
        &mut self,
        responses: &ResponseSender,
        tasks: &mut Tasks,
    ) -> Result<(), Failure> {
        if tasks.sending.is_none() && self.outbox.is_empty() {
            tasks.sending = self.send_oversized(responses);
        }
        self.read_history(&mut tasks.reading);
        // With frames to send, the session tries again after each of them.
        if self.outbox.is_empty() && tasks.memory_backoff.is_none() {
            if !self.lacks_memory {
                self.starved_since = None;
            } else if self.is_starved() {
                return Err(out_of_memory());
            } else {
                tasks.memory_backoff = Some(self.service.env.sleep(MEMORY_INTERVAL));
            }
        }
        Ok(())
    }

    /// Applies backpressure to a client that does not read the replies, or outpaces the barriers.
    fn accepts_requests(&self) -> bool {
        self.reply_bytes < REPLY_BYTES_MAX && !self.provisional.is_full()
    }

    /// Drops a history read that has ended or whose watcher was canceled, and starts the next one.
    fn read_history(&mut self, read: &mut Option<BoxFuture<'static, Read>>) {
        if self.reading.is_some() {
            return;
        }
        *read = None;
        if !self.may_read_history || self.oversized.is_some() || self.behind.is_empty() {
            return;
        }
        if !self.has_memory(self.history_cost) {
            self.lacks_memory = true;
        } else if let Some(watcher) = self.behind.pop_front()
            && let Some(&Watcher { wanted, .. }) = self.watchers.get(&watcher)
        {
            let (service, share) = (Arc::clone(&self.service), Arc::clone(&self.share));
            self.reading = Some(watcher);
            *read = Some(spawn(&self.service, read_missed(service, share, watcher, wanted)));
        }
    }

    /// Starts to send the oversized revision, if there is one and its watcher is still authorized.
    fn send_oversized(
        &mut self,
        responses: &ResponseSender,
    ) -> Option<BoxFuture<'static, Result<(), Failure>>> {
        self.oversized.as_ref()?;
        self.cancel_unauthorized();
        let Oversized { watcher, missed, size } = self.oversized.as_mut()?;
        let (Some(watcher), Some(rest)) = (self.watchers.get(watcher), missed.oversized.take())
        else {
            self.oversized = None;
            self.notify.notify_one(); // other watchers may have waited for it
            return None;
        };
        let reader = Reader {
            service: Arc::clone(&self.service),
            share: Arc::clone(&self.share),
            wanted: watcher.wanted,
            rest,
        };
        Some(spawn(&self.service, reader.send(watcher.id, *size, self.delivery, responses.clone())))
    }

    fn end_oversized(&mut self) {
        let Some(Oversized { watcher, missed, size }) = self.oversized.take() else { return };
        self.stream.go_on(watcher, &missed);
        self.service.telemetry.meters.events_sent(size.count);
        if let Some(watcher) = self.watchers.get_mut(&watcher) {
            watcher.sent_events |= 0 < size.count;
        }
    }

    /// Whether there is memory to encode events of this [`cost`], half of which is their encoding.
    fn has_memory(&self, cost: usize) -> bool {
        let bytes = cost / 2;
        if bytes + self.outbox.capacity() < CHARGED_BYTES_MIN {
            return true;
        }
        let awaited_max = self.service.memory.client_bytes_min() / AWAITED_DIVISOR;
        let bytes = bytes.min(usize::try_from(awaited_max).unwrap_or(usize::MAX));
        self.share.try_charge(Purpose::Large, bytes).is_some()
    }

    /// Updates the charge for the buffers, except for `released` bytes that are about to be sent.
    fn charge_buffers(&mut self, released: usize) {
        let deferred: usize = self.deferred.iter().map(|batch| cost(&batch.events) / 2).sum();
        let bytes = self.outbox.capacity() + deferred - released;
        self.buffers.resize(if bytes < CHARGED_BYTES_MIN { 0 } else { bytes });
    }

    /// Moves events from the store to the outbox until it is full. Returns whether there is
    /// anything to send.
    fn collect(&mut self) -> bool {
        if self.outbox.has_capacity() {
            (self.may_read_history, self.reply_bytes) = (true, 0);
        }
        let mut has_memory = true;
        while self.outbox.has_capacity() && self.deferred.is_empty() && self.oversized.is_none() {
            let mut check = |cost| {
                has_memory = self.has_memory(cost);
                has_memory
            };
            match self.stream.take_if(BATCH_BYTES, &mut check) {
                Some(Told::Events(watchers, events)) => self.send_events(&watchers, &events, 0),
                Some(Told::Behind(watcher)) => self.behind.push_back(watcher),
                None => break,
            }
        }
        self.lacks_memory = !has_memory;
        if self.outbox.is_empty()
            && self.wants_progress
            && let Some(revision) = self.synced()
        {
            self.wants_progress = false;
            self.send(&pb::WatchResponse { watch_id: NO_WATCHER, ..self.response(revision) });
        }
        self.charge_buffers(0);
        !self.outbox.is_empty()
    }

    /// The next frame, if there is memory for it.
    fn next_frame(&mut self) -> Option<Bytes> {
        let length = self.outbox.next_length()?;
        if length < CHARGED_BYTES_MIN {
            return self.outbox.pop();
        }
        // The frame takes its charge along, so that full outboxes cannot block each other.
        self.charge_buffers(length);
        let Some(charge) = self.share.try_take_for_stream(length) else {
            self.charge_buffers(0);
            return None;
        };
        self.starved_since = None;
        Some(self.share.hold(self.outbox.pop()?, charge))
    }

    /// Records that the stream found no memory, and returns whether it has waited for too long.
    fn is_starved(&mut self) -> bool {
        let now = self.service.env.now();
        *self.starved_since.get_or_insert(now) + MEMORY_TIMEOUT <= now
    }

    /// Encodes large batches on another thread and queues them.
    async fn encode_deferred(&mut self) -> Result<(), Failure> {
        for Batch { watcher, header, events } in mem::take(&mut self.deferred) {
            let Some(&Watcher { id, wanted, .. }) = self.watchers.get(&watcher) else { continue };
            let connection = self.share.connection_id();
            let encoded = self.service.run_on(Lane::Bulk, connection, move |service, _| {
                wanted.check_length(&header, &events, grpc::RESPONSE_BYTES_MAX)?;
                let bytes_max = service.settings.limits.message_bytes_max();
                let responses = EncodedEvents::new(&header, &events, wanted, bytes_max);
                drop(events);
                let mut frames = Outbox::default();
                frames.push_events(id, &responses, 1);
                Ok((frames, responses.event_count))
            });
            let (frames, count) = encoded.await?;
            self.cancel_unauthorized();
            if let Some(watcher) = self.watchers.get_mut(&watcher) {
                watcher.sent_events |= 0 < count;
                self.outbox.append(frames);
                self.service.telemetry.meters.events_sent(count);
            }
        }
        Ok(())
    }

    // ------------------------------------------------------------------------ requests

    async fn on_request(
        &mut self,
        request: pb::WatchRequest,
        requests: &mut WatchRequests,
    ) -> Result<(), Failure> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                return self.create(create, requests).await;
            }
            Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })) => {
                self.cancel(watch_id);
            }
            Some(RequestUnion::ProgressRequest(_)) => self.wants_progress = true,
            None => {}
        }
        Ok(())
    }

    /// Cancels a watcher. An unknown ID gets no response.
    fn cancel(&mut self, watch_id: i64) {
        if self.remove(watch_id) {
            let response = self.response(self.revision());
            // There is at most one such reply per watcher. It must not stop the reading of requests,
            // because etcd's Go client reads no responses while it is blocked sending cancellations.
            self.outbox.push(&pb::WatchResponse { watch_id, canceled: true, ..response });
        }
    }

    /// Cancels the watchers that have lost their permission. This uses local state only, so it cannot
    /// fail, and it runs between reading events and queueing them.
    fn cancel_unauthorized(&mut self) {
        let auth = self.service.auth.state();
        if mem::replace(&mut self.auth_version, auth.version) == auth.version {
            return;
        }
        let denied: Vec<_> = self
            .watchers
            .values()
            .filter_map(|watcher| {
                let failure = watcher.permit.check(&self.service, &auth).err()?;
                watcher.permit.record(Some(&failure));
                Some((watcher.id, failure))
            })
            .collect();
        for (watch_id, failure) in denied {
            self.remove(watch_id);
            self.send_denied(watch_id, &failure);
        }
    }

    async fn create(
        &mut self,
        request: pb::WatchCreateRequest,
        requests: &mut WatchRequests,
    ) -> Result<(), Failure> {
        // The checks are in etcd's order.
        if request.start_revision < 0 {
            self.reject(Refusal::Compacted.message());
            return Ok(());
        }
        // A steady flow of requests must delay neither the provisional watchers nor a progress response.
        let may_be_provisional = request.start_revision != 0 && !self.wants_progress;
        while !may_be_provisional && !self.provisional.is_empty() {
            let passed = self.provisional.pass_barrier(&self.service).await;
            self.on_barrier(passed).await?;
        }
        let admitted = requests.admit(&self.service, &self.caller, &request, may_be_provisional);
        let permit = match admitted.await {
            Ok(permit) => Box::new(permit),
            Err(failure) => {
                self.reject(&denial(&failure).ok_or(failure)?);
                return Ok(());
            }
        };
        let revision = self.revision();
        let filter = EventOptions::of(&request);
        let key = if request.key.is_empty() { Bytes::from_static(&[0]) } else { request.key };
        let is_open = request.range_end == [0][..];
        if !request.range_end.is_empty() && !is_open && request.range_end <= key {
            self.reject("mvcc: watcher range is empty");
            return Ok(());
        }
        let bytes = WATCHER_BYTES + KEY_COPIES * (key.len() + request.range_end.len());
        let Some(_memory) = self.share.try_keep(bytes) else {
            self.reject(Refusal::TooManyRequests.message());
            return Ok(());
        };
        let Some(id) = self.free_id(request.watch_id) else {
            self.reject("mvcc: duplicate watch ID provided on the WatchStream");
            return Ok(());
        };
        let wanted = WatchRequest {
            key,
            range_end: request.range_end,
            start_revision: request.start_revision,
            prev_kv: request.prev_kv,
        };
        let watcher = Watcher {
            id,
            wanted: filter,
            permit,
            start: request.start_revision,
            wants_progress: request.progress_notify,
            sent_events: false,
            _memory,
        };
        if watcher.permit.is_provisional() {
            self.provisional.insert(watcher, wanted);
            self.send_created(id, self.service.store.revision());
        } else if let Some(revision) = self.register(watcher, wanted).await? {
            self.send_created(id, revision);
        } else {
            self.send_created(id, revision);
            self.send_compacted(id);
        }
        Ok(())
    }

    /// Starts the provisional watchers that a barrier covers, or cancels them.
    async fn on_barrier(
        &mut self,
        passed: Result<provisional::Watchers, Failure>,
    ) -> Result<(), Failure> {
        for (id, (mut watcher, wanted)) in passed? {
            if let Err(failure) = watcher.permit.settle(&self.service) {
                self.send_denied(id, &failure);
            } else if self.register(watcher, wanted).await?.is_none() {
                self.send_compacted(id);
            }
        }
        Ok(())
    }

    /// Starts a watcher. Returns the store's revision, or `None` if its start is compacted.
    async fn register(
        &mut self,
        watcher: Watcher,
        wanted: WatchRequest,
    ) -> Result<Option<i64>, Failure> {
        let (store_id, revision) = match self.add(wanted).await? {
            Ok(added) => added,
            Err(StoreError::Compacted) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        self.ids.insert(watcher.id, store_id);
        self.watchers.insert(store_id, watcher);
        Ok(Some(revision))
    }

    /// Responds to a create request that has failed.
    fn reject(&mut self, reason: &str) {
        self.send(&pb::WatchResponse {
            watch_id: NO_WATCHER,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..self.response(self.revision())
        });
    }

    /// Adds a watcher to the store, on a blocking thread if the store is busy.
    async fn add(
        &mut self,
        wanted: WatchRequest,
    ) -> Result<Result<(WatcherId, i64), StoreError>, Failure> {
        if let Some(added) = self.service.store.try_watch(&self.stream, &wanted) {
            return Ok(added);
        }
        let stream = Arc::clone(&self.stream);
        let connection = self.share.connection_id();
        self.service
            .run_on(Lane::Quick, connection, move |service, _| {
                Ok(service.store.watch(&stream, &wanted))
            })
            .await
    }

    /// Returns the requested ID unless it is in use. For 0, assigns the next free ID.
    fn free_id(&mut self, wanted: i64) -> Option<i64> {
        if wanted != 0 {
            return (!self.has_id(wanted)).then_some(wanted);
        }
        while self.has_id(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Some(self.next_id - 1)
    }

    fn has_id(&self, id: i64) -> bool {
        self.ids.contains_key(&id) || self.provisional.contains(id)
    }

    /// Removes a watcher, and returns whether it existed.
    fn remove(&mut self, id: i64) -> bool {
        let Some(watcher) = self.ids.remove(&id) else { return self.provisional.remove(id) };
        self.watchers.remove(&watcher);
        self.behind.retain(|behind| *behind != watcher);
        self.reading.take_if(|reading| *reading == watcher);
        self.stream.unwatch(watcher);
        true
    }

    // ----------------------------------------------------------------------- responses

    /// Queues a watcher's history, or cancels the watcher if the history is compacted.
    fn send_missed(&mut self, read: Result<History, StoreError>) -> Result<(), Failure> {
        let Some(watcher) = self.reading.take() else { return Ok(()) };
        let Some(&Watcher { id, .. }) = self.watchers.get(&watcher) else { return Ok(()) };
        self.history_cost = 0;
        match read {
            Ok(History { missed, size: Some(size), .. }) => {
                self.oversized = Some(Oversized { watcher, missed, size });
            }
            // The pin has ended. The next read finds out whether the revision still exists.
            Ok(History { missed, .. }) if missed.oversized.is_some() => {
                self.stream.retry(watcher, &missed);
            }
            // Keeping the batch would take the very memory that is missing.
            Ok(History { missed, .. }) if !self.has_memory(cost(&missed.events)) => {
                self.history_cost = cost(&missed.events);
                self.stream.retry(watcher, &missed);
            }
            Ok(History { missed, complete_to, .. }) => {
                let mut rest = &missed.events[..];
                while !rest.is_empty() {
                    let revisions = rest.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision);
                    let batch;
                    (batch, rest) =
                        rest.split_at(revisions.take(BATCH_REVISIONS_MAX).map(<[_]>::len).sum());
                    // Deviation: etcd puts the current revision into every batch. A client that resumes
                    // from it would skip the later batches, so only our last one has it.
                    self.send_events(
                        &[watcher],
                        batch,
                        if rest.is_empty() { complete_to } else { 0 },
                    );
                }
                self.stream.go_on(watcher, &missed);
                self.may_read_history = false;
            }
            Err(StoreError::Compacted) => {
                self.remove(id);
                self.send_compacted(id);
            }
            // The store has failed. The client resumes on another member.
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Queues events, encoded once for all watchers with the same options. The header has the
    /// revision of the last event, or `complete_to` if that is higher.
    fn send_events(
        &mut self,
        watchers: &[WatcherId],
        events: &[Arc<WatchEvent>],
        complete_to: i64,
    ) {
        let Some(last) = events.last() else { return };
        let revision = last.kv.mod_revision.max(complete_to);
        self.cancel_unauthorized();
        let bytes_max = self.service.settings.limits.message_bytes_max();
        let header = self.service.header(revision);
        if INLINE_COST_MAX < cost(events) || !self.deferred.is_empty() {
            let batch = |&watcher| Batch { watcher, header, events: events.to_vec() };
            return self.deferred.extend(watchers.iter().map(batch));
        }
        let (mut encodings, mut sent): (Vec<EncodedEvents>, _) = (Vec::new(), 0);
        // Both lists are sorted and usually contiguous. A lookup per watcher would dominate the
        // cost.
        let mut others = self.watchers.range_mut(..);
        for (at, id) in watchers.iter().enumerate() {
            let mut next = others.next();
            if next.as_ref().is_none_or(|(next, _)| *next != id) {
                others = self.watchers.range_mut(id..);
                next = others.next();
            }
            let Some((_, watcher)) = next.filter(|(next, _)| *next == id) else { continue };
            let responses =
                match encodings.iter().position(|responses| responses.wanted == watcher.wanted) {
                    Some(known) => &encodings[known],
                    None => encodings.push_mut(EncodedEvents::new(
                        &header,
                        events,
                        watcher.wanted,
                        bytes_max,
                    )),
                };
            watcher.sent_events |= 0 < responses.event_count;
            sent += responses.event_count;
            self.outbox.push_events(watcher.id, responses, watchers.len() - at);
        }
        self.service.telemetry.meters.events_sent(sent);
    }

    /// Sends progress notifications to the idle watchers that requested them, except those that
    /// start at a future revision.
    fn send_progress(&mut self) {
        let delivered = self.delivered();
        let mut idle = Vec::new();
        for watcher in self.watchers.values_mut() {
            if !mem::take(&mut watcher.sent_events) && watcher.wants_progress {
                idle.push((watcher.id, watcher.start));
            }
        }
        for (watch_id, start) in idle {
            if let Some(revision) = delivered.filter(|revision| start <= revision + 1) {
                self.send(&pb::WatchResponse { watch_id, ..self.response(revision) });
            }
        }
    }

    /// The revision up to which all events were sent, or `None` while some are pending.
    fn delivered(&self) -> Option<i64> {
        self.stream.synced().filter(|_| self.outbox.is_empty() && self.deferred.is_empty())
    }

    /// Like [`delivered`](Self::delivered), but `None` if any watcher is provisional, or starts at a
    /// future revision.
    fn synced(&self) -> Option<i64> {
        let newest = self.watchers.values().map(|watcher| watcher.start).max().unwrap_or(0);
        self.delivered().filter(|revision| newest <= revision + 1 && self.provisional.is_empty())
    }

    /// The latest revision published to watchers, or the store's revision before the first watcher.
    fn revision(&self) -> i64 {
        // The stream's revision advances only while something is being watched.
        if self.watchers.is_empty() {
            self.service.store.revision()
        } else {
            self.stream.revision()
        }
    }

    fn send_created(&mut self, watch_id: i64, revision: i64) {
        self.send(&pb::WatchResponse { watch_id, created: true, ..self.response(revision) });
    }

    /// Reports that a watcher has lost its permission.
    fn send_denied(&mut self, watch_id: i64, failure: &Failure) {
        let cancel_reason = denial(failure).unwrap_or_default();
        let response = self.response(self.revision());
        self.send(&pb::WatchResponse { watch_id, canceled: true, cancel_reason, ..response });
    }

    /// Reports that a watcher's next revision is compacted.
    fn send_compacted(&mut self, watch_id: i64) {
        let compact_revision = self.service.store.compact_revision();
        let response = self.response(0); // as in etcd
        self.send(&pb::WatchResponse { watch_id, canceled: true, compact_revision, ..response });
    }

    fn response(&self, revision: i64) -> pb::WatchResponse {
        let header = Some(self.service.header(revision));
        pb::WatchResponse { header, ..pb::WatchResponse::default() }
    }

    fn send(&mut self, response: &pb::WatchResponse) {
        self.reply_bytes += response.encoded_len();
        self.outbox.push(response);
    }
}

/// Reads what a watcher has missed, on another thread, and measures it if it is oversized.
async fn read_missed(
    service: Arc<Service>,
    share: Arc<Share>,
    watcher: WatcherId,
    wanted: EventOptions,
) -> Read {
    let read = service.run_on(Lane::Bulk, share.connection_id(), move |service, is_wanted| {
        let revision = service.store.revision();
        let bounds = ReadBounds { bytes_max: BATCH_BYTES, is_wanted };
        let revision_bytes_max = event_bytes_max(&service.memory) / REVISION_DIVISOR;
        Ok(service.store.read_missed_in_parts(watcher, bounds, revision_bytes_max).map(|missed| {
            let complete_to = if missed.is_complete() { revision } else { 0 };
            History { missed, complete_to, size: None }
        }))
    });
    let mut read = read.await?;
    if let Ok(history) = &mut read
        && let Some(rest) = history.missed.oversized.clone()
    {
        history.size = match (Reader { service, share, wanted, rest }).measure().await {
            Ok(size) => Some(size),
            Err(ReadFailure::Store(StoreError::Compacted)) => None,
            Err(ReadFailure::NoMemory) => return Err(out_of_memory()),
            Err(failure) => return Err(failure.into()),
        };
    }
    Ok(read)
}

/// Awaits a future, if there is one.
async fn maybe<T>(future: &mut Option<BoxFuture<'_, T>>) -> Option<T> {
    Some(future.as_mut()?.await)
}

/// The memory of `events`, including their encoding.
fn cost(events: &[Arc<WatchEvent>]) -> usize {
    events.iter().map(|event| event.cost()).sum()
}

/// etcd's clients resume their watches after `UNAVAILABLE`.
fn out_of_memory() -> Failure {
    Status::unavailable("timed out waiting for memory to send watch events; resume the watch")
        .into()
}
