//! Snapshot transfers between hosts, a few at a time.
//!
//! They use the protocol of a standalone node, with a transfer ID in place of a connection. A lost
//! frame fails the transfer. The leader then starts another, which resumes from the partial file.
//!
//! A chunk may take longer than the timeout to cross a slow link. The sender therefore follows its
//! frames with a query on the same lane, and starts the timeout only when that is answered.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    time::Duration,
};

use bytes::BytesMut;
use kontiki_log::shared::{GroupId, HostId};
use kontiki_raft::{Bytes, Session, SnapshotMeta, Term, Timestamp};

use super::{
    peers::Peers,
    transfer_windows::TransferWindows,
    wire::{GroupMessage, Item, Route},
};
use crate::{
    machine::snapshots::is_no_space,
    multi::{
        HostLane, Job, Pool,
        engine::Input,
        replica::{instance::GroupFiles, quiescence::mix},
    },
    node_logic::{
        DirSnapshots,
        transfer::{
            IncomingTransfer, Offered, OutgoingTransfer, Refusal, SinkJob, TransferError,
            chunk_frame, last_frame, take_message,
        },
    },
    runtime::mailbox::Mailbox,
    storage::{Reception, SnapshotSink, SnapshotSource, SnapshotStore, SnapshotTransfer},
    transport::Notice,
    with_causes,
};

/// The maximum number of concurrent transfers in each direction.
const TRANSFERS_MAX: usize = 8;

/// A replica no longer needs a snapshot if its leader has not retried for this long.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// Whether a peer that has `own` of `total` transfers may start another. It gets at most half of the
/// slots that the others leave, so a slow or hung peer cannot block them.
fn has_slot(own: usize, total: usize) -> bool {
    own + total < TRANSFERS_MAX
}

/// The result of a transfer's disk job.
pub(crate) enum TransferEvent {
    SourceOpened(u64, io::Result<Box<dyn SnapshotSource>>),
    ChunkRead(u64, Box<dyn SnapshotSource>, io::Result<Vec<u8>>),
    SinkOpened((HostId, u64), io::Result<Reception>),
    ChunkWritten((HostId, u64), Box<dyn SnapshotSink>, io::Result<()>),
    Finished((HostId, u64), io::Result<()>),
}

struct Outgoing {
    route: Route,
    host: HostId,
    order: SnapshotTransfer,
    files: GroupFiles,
    /// `None` until the snapshot is open.
    protocol: Option<OutgoingTransfer>,
    /// `None` while a job has it.
    source: Option<Box<dyn SnapshotSource>>,
    /// When the transfer was queued, or last made progress.
    heard_at: Timestamp,
    sent_frames: u64,
    /// Whether the frames that were sent may still be in the network.
    is_in_flight: bool,
}

struct Incoming {
    /// The route to the sender.
    route: Route,
    term: Term,
    meta: SnapshotMeta,
    chunk_count: u64,
    files: GroupFiles,
    /// `None` until the file is open.
    protocol: Option<IncomingTransfer>,
    /// `None` while a job has it.
    sink: Option<Box<dyn SnapshotSink>>,
    heard_at: Timestamp,
}

pub(crate) struct Transfers {
    inbox: Mailbox<Input>,
    next_id: u64,
    windows: TransferWindows,
    queued: BTreeMap<HostId, VecDeque<Outgoing>>,
    outgoing: BTreeMap<u64, Outgoing>,
    incoming: BTreeMap<(HostId, u64), Incoming>,
    /// The groups whose latest incoming snapshot did not fit on the disk, and when it failed.
    rejected_for_space: BTreeMap<GroupId, Timestamp>,
    /// Results for the groups.
    pub(crate) notices: Vec<(GroupId, Notice)>,
    pub(crate) jobs: Vec<(Pool, Job)>,
}

impl Transfers {
    /// `first_id` must differ on every start.
    pub(crate) fn new(inbox: Mailbox<Input>, first_id: u64, memory_budget: usize) -> Self {
        Self {
            inbox,
            next_id: first_id,
            windows: TransferWindows::new(memory_budget),
            queued: BTreeMap::new(),
            outgoing: BTreeMap::new(),
            incoming: BTreeMap::new(),
            rejected_for_space: BTreeMap::new(),
            notices: Vec::new(),
            jobs: Vec::new(),
        }
    }

    /// Queues a transfer. It replaces an earlier one to the same replica.
    pub(crate) fn send(
        &mut self,
        now: Timestamp,
        route: Route,
        host: Option<HostId>,
        order: SnapshotTransfer,
        files: GroupFiles,
    ) {
        self.retain_outgoing(|transfer| transfer.route != route);
        let Some(host) = host else { return self.report_sent(route, order, false) };
        self.queued.entry(host).or_default().push_back(Outgoing {
            route,
            host,
            order,
            files,
            protocol: None,
            source: None,
            heard_at: now,
            sent_frames: 0,
            is_in_flight: false,
        });
    }

    pub(crate) fn cancel(&mut self, route: Route, session: Session) {
        self.retain_outgoing(|transfer| {
            (transfer.route, transfer.order.session) != (route, session)
        });
    }

    pub(crate) fn remove_group(&mut self, group: GroupId) {
        self.retain_outgoing(|transfer| transfer.route.group != group);
        self.incoming.retain(|_, transfer| transfer.route.group != group);
        self.notices.retain(|(id, _)| *id != group);
        self.rejected_for_space.remove(&group);
    }

    /// Whether a replica needs a snapshot that does not fit on the disk.
    pub(crate) fn lacks_space(&self) -> bool {
        !self.rejected_for_space.is_empty()
    }

    fn retain_outgoing(&mut self, keep: impl Fn(&Outgoing) -> bool) {
        self.queued.values_mut().for_each(|queue| queue.retain(&keep));
        self.outgoing.retain(|_, transfer| keep(transfer));
    }

    /// Starts queued transfers while there are free slots.
    pub(crate) fn start_queued(&mut self, now: Timestamp, peers: &Peers) {
        while let Some(transfer) = self.next_queued(peers) {
            // Transfers to a failed host must not occupy the slots.
            if !peers.is_healthy(transfer.host) {
                self.report_sent(transfer.route, transfer.order, false);
                continue;
            }
            self.next_id = self.next_id.wrapping_add(1);
            let (id, last) = (self.next_id, transfer.order.last);
            self.run(&transfer.files, move |store| {
                TransferEvent::SourceOpened(id, store.source(last))
            });
            self.outgoing.insert(id, Outgoing { heard_at: now, ..transfer });
        }
    }

    /// Removes the next transfer to start or to fail. The peer with the fewest transfers comes first.
    fn next_queued(&mut self, peers: &Peers) -> Option<Outgoing> {
        let candidates = self.queued.iter().filter_map(|(&host, queue)| {
            let queued_at = queue.front()?.heard_at;
            let own = self.outgoing.values().filter(|transfer| transfer.host == host).count();
            let is_due = has_slot(own, self.outgoing.len()) || !peers.is_healthy(host);
            is_due.then_some((own, queued_at, host))
        });
        let (.., host) = candidates.min()?;
        self.queued.get_mut(&host)?.pop_front()
    }

    fn run(
        &mut self,
        files: &GroupFiles,
        work: impl FnOnce(DirSnapshots) -> TransferEvent + Send + 'static,
    ) {
        let inbox = self.inbox.clone();
        let job = files.job(move |files| {
            inbox.push(Input::Transfer(work(DirSnapshots(files.snapshots().clone()))));
        });
        self.jobs.push((Pool::Transfer, job));
    }

    /// Sends keepalives for transfers that wait for the disk or the link, and ends those with a
    /// silent peer.
    pub(crate) fn tick(&mut self, now: Timestamp, timeout: Duration, peers: &mut Peers) {
        self.rejected_for_space.retain(|_, at| now < *at + RETRY_TIMEOUT);
        let mut expired = Vec::new();
        for (&id, transfer) in &mut self.outgoing {
            let waits_for_link = transfer.is_in_flight
                && peers.is_healthy(transfer.host)
                && peers.is_connected(transfer.host, HostLane::Snapshot);
            if transfer.source.is_none() || waits_for_link {
                transfer.heard_at = now;
                transfer.keep_alive(id, peers);
            } else if transfer.heard_at + timeout <= now {
                expired.push(id);
            }
        }
        for id in expired {
            self.end_outgoing(id, Err(&TransferError::Protocol("the receiver does not respond")));
        }
        self.incoming.retain(|&key, transfer| {
            if transfer.sink.is_none() {
                transfer.heard_at = now;
                respond(key, transfer.route, Vec::new(), peers);
            }
            now < transfer.heard_at + timeout
        });
    }

    pub(crate) fn on_event(&mut self, now: Timestamp, event: TransferEvent, peers: &mut Peers) {
        match event {
            TransferEvent::SourceOpened(id, source) => self.step_outgoing(now, id, |transfer| {
                let source = source.map_err(TransferError::Source)?;
                let protocol =
                    transfer.protocol.insert(OutgoingTransfer::new(source.offer().clone()));
                let offer = protocol.connect(transfer.order.session, transfer.order.term);
                transfer.source = Some(source);
                transfer.send(id, offer, peers);
                Ok(false)
            }),
            TransferEvent::ChunkRead(id, source, frame) => {
                self.step_outgoing(now, id, |transfer| {
                    transfer.source = Some(source);
                    if let Some(protocol) = &mut transfer.protocol
                        && let Some(frame) = protocol.on_read(frame)?
                    {
                        transfer.send(id, frame, peers);
                    }
                    Ok(false)
                });
            }
            TransferEvent::SinkOpened(key, Ok(Reception::Here)) => {
                self.end_incoming(key, Ok(()), peers);
            }
            TransferEvent::SinkOpened(key, Ok(Reception::Wanted(sink))) => {
                let window = self.incoming_window(key);
                self.step_incoming(now, key, peers, |transfer| {
                    let protocol = IncomingTransfer::with_window(
                        sink.next_chunk(),
                        transfer.chunk_count,
                        window,
                    );
                    transfer.sink = Some(sink);
                    Ok(Some(transfer.protocol.insert(protocol).want()))
                });
            }
            TransferEvent::ChunkWritten(key, sink, result) => {
                let window = self.incoming_window(key);
                self.step_incoming(now, key, peers, |transfer| {
                    transfer.sink = Some(sink);
                    let Some(protocol) = &mut transfer.protocol else { return Ok(None) };
                    protocol.set_window(window);
                    protocol.on_put(result).map(Some)
                });
            }
            TransferEvent::SinkOpened(key, Err(error)) => {
                self.end_incoming(key, Err(TransferError::Sink(error)), peers);
            }
            TransferEvent::Finished(key, result) => {
                self.end_incoming(key, result.map_err(TransferError::Sink), peers);
            }
        }
    }

    fn incoming_window(&self, key: (HostId, u64)) -> u64 {
        let others = self.incoming.iter().filter(|(other, _)| **other != key);
        let protocols = others.filter_map(|(_, it)| it.protocol.as_ref());
        self.windows.beside(protocols.map(IncomingTransfer::unwritten_chunks))
    }

    fn outgoing_window(&self, id: u64) -> u64 {
        let others = self.outgoing.iter().filter(|(other, _)| **other != id);
        let protocols = others.filter_map(|(_, it)| it.protocol.as_ref());
        self.windows.beside(protocols.map(OutgoingTransfer::unwritten_chunks))
    }

    /// Handles the response to a query, which may show that a transfer's frames have left the network.
    pub(crate) fn on_query_response(&mut self, host: HostId, query: u64) {
        for (&id, transfer) in &mut self.outgoing {
            transfer.is_in_flight &= (transfer.host, transfer.query_id(id)) != (host, query);
        }
    }

    /// Handles a frame from the receiver of an outgoing transfer.
    pub(crate) fn on_response(&mut self, now: Timestamp, host: HostId, id: u64, frame: Bytes) {
        self.step_outgoing(now, id, |transfer| {
            match (&mut transfer.protocol, take_message(&mut BytesMut::from(frame))?) {
                (Some(protocol), Some(message)) if transfer.host == host => {
                    protocol.on_message(message)
                }
                _ => Ok(false),
            }
        });
    }

    /// `step` returns whether the transfer is complete.
    fn step_outgoing(
        &mut self,
        now: Timestamp,
        id: u64,
        step: impl FnOnce(&mut Outgoing) -> Result<bool, TransferError>,
    ) {
        let window = self.outgoing_window(id);
        let Some(transfer) = self.outgoing.get_mut(&id) else { return };
        transfer.heard_at = now;
        match step(transfer) {
            Ok(false) => {}
            end => return self.end_outgoing(id, end.as_ref().map(drop)),
        }
        // Each receiver grants a window of its own, and unsent chunks take this host's memory.
        let protocol = transfer.protocol.as_mut().filter(|it| it.unwritten_chunks() < window);
        let Some(number) = protocol.and_then(OutgoingTransfer::next_read) else { return };
        let mut source = transfer.source.take().expect("no other chunk is being read");
        let files = transfer.files.clone();
        self.run(&files, move |_| {
            let frame = source.chunk(number).map(|it| chunk_frame(number, &it));
            TransferEvent::ChunkRead(id, source, frame)
        });
    }

    fn end_outgoing(&mut self, id: u64, result: Result<(), &TransferError>) {
        let Some(Outgoing { route, host, order, .. }) = self.outgoing.remove(&id) else { return };
        if let Err(error) = result {
            let (group, error) = (route.group.0, with_causes(error));
            tracing::warn!(group, peer = host.0, error, "snapshot transfer failed; will retry");
        }
        if result.is_err_and(TransferError::is_refused_by_disk) {
            self.notices.push((route.group, Notice::SnapshotRefused(order.to)));
        }
        self.report_sent(route, order, result.is_ok());
    }

    fn report_sent(&mut self, route: Route, order: SnapshotTransfer, is_sent: bool) {
        let SnapshotTransfer { to, session, last, .. } = order;
        let sent = is_sent.then_some(last);
        self.notices.push((route.group, Notice::SnapshotSent { to, session, sent }));
    }

    /// Handles a frame from the sender of an incoming transfer. `route` leads back to the sender.
    pub(crate) fn on_frame(
        &mut self,
        now: Timestamp,
        (key, route): ((HostId, u64), Route),
        frame: Bytes,
        files: &GroupFiles,
        peers: &mut Peers,
    ) {
        let message = take_message(&mut BytesMut::from(frame)).transpose();
        if self.incoming.contains_key(&key) {
            return self.step_incoming(now, key, peers, |transfer| {
                match (&mut transfer.protocol, message) {
                    (Some(protocol), Some(message)) => protocol.on_message(message),
                    _ => Ok(None),
                }
            });
        }
        // Anything but an offer belongs to a transfer that has ended.
        let Some(Offered { term, offer, .. }) =
            message.and_then(|it| Offered::decode(it.ok()?).ok())
        else {
            return;
        };
        // A replica has one partial file, so a transfer cannot be replaced during a disk job.
        self.incoming
            .retain(|_, it| it.route.group != route.group || term < it.term || it.sink.is_none());
        let own = self.incoming.keys().filter(|(host, _)| *host == key.0).count();
        if !has_slot(own, self.incoming.len())
            || self.incoming.values().any(|transfer| transfer.route.group == route.group)
        {
            let refusal = last_frame(Err(&TransferError::Refused(Refusal::Busy)));
            return respond(key, route, refusal.unwrap_or_default(), peers);
        }
        let (meta, chunk_count, files) = (offer.meta.clone(), offer.chunk_count, files.clone());
        self.run(&files, move |store| TransferEvent::SinkOpened(key, store.receive(&offer)));
        let (protocol, sink, heard_at) = (None, None, now);
        let transfer = Incoming { route, term, meta, chunk_count, files, protocol, sink, heard_at };
        self.incoming.insert(key, transfer);
    }

    /// `step` returns the frame to send, if any.
    fn step_incoming(
        &mut self,
        now: Timestamp,
        key: (HostId, u64),
        peers: &mut Peers,
        step: impl FnOnce(&mut Incoming) -> Result<Option<Vec<u8>>, TransferError>,
    ) {
        let Some(transfer) = self.incoming.get_mut(&key) else { return };
        transfer.heard_at = now;
        match step(transfer) {
            Ok(frame) => frame.into_iter().for_each(|it| respond(key, transfer.route, it, peers)),
            // Keep the entry until its job returns. The transfer then times out.
            Err(_) if transfer.sink.is_none() => return,
            Err(error) => return self.end_incoming(key, Err(error), peers),
        }
        let Some(job) = transfer.protocol.as_mut().and_then(IncomingTransfer::next_job) else {
            return;
        };
        let mut sink = transfer.sink.take().expect("no other chunk is being written");
        let files = transfer.files.clone();
        self.run(&files, move |_| match job {
            SinkJob::Put { number, chunk } => {
                let result = sink.put(number, &chunk);
                TransferEvent::ChunkWritten(key, sink, result)
            }
            SinkJob::Finish => TransferEvent::Finished(key, sink.finish()),
        });
    }

    fn end_incoming(
        &mut self,
        key: (HostId, u64),
        result: Result<(), TransferError>,
        peers: &mut Peers,
    ) {
        let Some(Incoming { route, meta, heard_at, .. }) = self.incoming.remove(&key) else {
            return;
        };
        if matches!(&result, Err(TransferError::Sink(error)) if is_no_space(error)) {
            self.rejected_for_space.insert(route.group, heard_at);
        }
        if let Some(frame) = last_frame(result.as_ref().map(drop)) {
            respond(key, route, frame, peers);
        }
        match result {
            Ok(()) => {
                self.rejected_for_space.remove(&route.group);
                self.notices.push((route.group, Notice::SnapshotReceived { from: route.to, meta }));
            }
            Err(error) => {
                let (group, error) = (route.group.0, with_causes(&error));
                tracing::warn!(group, peer = key.0.0, error, "cannot receive snapshot");
            }
        }
    }
}

impl Outgoing {
    fn send(&mut self, id: u64, frame: Vec<u8>, peers: &mut Peers) {
        let item = Item::Group(self.route, GroupMessage::ToReceiver(id, frame.into()));
        peers.send(self.host, HostLane::Snapshot, &item);
        (self.sent_frames, self.is_in_flight) = (self.sent_frames + 1, true);
    }

    /// The keepalive uses the control lane, where it does not wait for chunks.
    fn keep_alive(&self, id: u64, peers: &mut Peers) {
        if self.protocol.is_some() {
            peers.send_control(self.host, self.route, GroupMessage::ToReceiver(id, Bytes::new()));
        }
        if self.is_in_flight {
            let (id, group) = (self.query_id(id), self.route.group);
            peers.send(self.host, HostLane::Snapshot, &Item::Query { id, group, kind: "".into() });
        }
    }

    /// Identifies the queries that follow the latest frame.
    fn query_id(&self, id: u64) -> u64 {
        mix(id).wrapping_add(self.sent_frames)
    }
}

fn respond((host, id): (HostId, u64), route: Route, frame: Vec<u8>, peers: &mut Peers) {
    peers.send_control(host, route, GroupMessage::ToSender(id, frame.into()));
}
