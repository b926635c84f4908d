//! Runs the production snapshot transfer protocol over simulated disks and links.
//!
//! A transfer uses an ordered connection on which nothing arrives after a loss. Both ends close it
//! after an idle timeout.

use std::time::Duration;

use kontiki::{
    StateMachine as _,
    storage::{Reception, SnapshotSink, SnapshotSource, SnapshotStore, SnapshotTransfer},
    unstable::{
        DirSnapshots, Frozen, WrittenSnapshot,
        transfer::{
            BytesMut, IncomingTransfer, Offered, OutgoingTransfer, ReceiveSlot, SinkJob, SlotEntry,
            TransferError, chunk_frame, last_frame, take_message,
        },
    },
};
use kontiki_log::SnapshotFileWriter;
use kontiki_raft::{EntryId, Index, Input, NodeId, Session, SnapshotMeta, Term};

use crate::{
    kernel::{Stream, nanos},
    report::trace::Note,
    world::{
        Checked, World,
        machine::{MachineKind, SimSnapshot},
        node::NodeEvent,
        place,
    },
};

/// The idle timeout of a connection.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The snapshots of a process that are being written, sent and received.
#[derive(Debug, Default)]
pub(crate) struct SnapshotTransfers {
    /// The number of applied commands when the last snapshot was requested or captured.
    commands_at: u64,
    /// The number of bytes applied since then.
    applied_bytes: u64,
    making: Option<(SnapshotFileWriter, Frozen<SimSnapshot>)>,
    outgoing: Vec<Outgoing>,
    slot: ReceiveSlot,
    incoming: Option<Incoming>,
}

impl SnapshotTransfers {
    pub(crate) fn new(commands_at: u64) -> Self {
        Self { commands_at, ..Self::default() }
    }
}

#[derive(Debug)]
struct Outgoing {
    to: NodeId,
    session: Session,
    term: Term,
    last: EntryId,
    transfer: OutgoingTransfer,
    source: Box<dyn SnapshotSource>,
    connection: Connection,
}

#[derive(Debug)]
struct Incoming {
    from: NodeId,
    entry: SlotEntry,
    meta: SnapshotMeta,
    transfer: IncomingTransfer,
    sink: Box<dyn SnapshotSink>,
    /// The disk job in progress.
    job: Option<SinkJob>,
    connection: Connection,
}

/// One end of a connection.
#[derive(Debug)]
struct Connection {
    number: u64,
    received: BytesMut,
    /// The number of deliveries.
    deliveries: u64,
    /// Incoming data was lost, so nothing more arrives.
    is_deaf: bool,
    /// Outgoing data was lost, so nothing more is delivered.
    is_broken: bool,
}

impl Connection {
    fn new(number: u64) -> Self {
        Self { number, received: BytesMut::new(), deliveries: 0, is_deaf: false, is_broken: false }
    }
}

/// Data on a snapshot connection.
#[derive(Clone, Debug)]
pub(crate) struct Bulk {
    pub(crate) connection: u64,
    pub(crate) what: BulkPart,
}

#[derive(Clone, Debug)]
pub(crate) enum BulkPart {
    /// The sender's first bytes.
    Open(Vec<u8>),
    /// Subsequent bytes from the sender.
    ToReceiver(Vec<u8>),
    ToSender(Vec<u8>),
    /// The other end closed the connection.
    Closed,
}

impl Bulk {
    /// The approximate size on the wire.
    fn byte_len(&self) -> usize {
        const HEAD_BYTES: usize = 64;
        match &self.what {
            BulkPart::Open(bytes) | BulkPart::ToReceiver(bytes) | BulkPart::ToSender(bytes) => {
                HEAD_BYTES + bytes.len()
            }
            BulkPart::Closed => HEAD_BYTES,
        }
    }
}

impl World {
    // ------------------------------------------------------------------------ creating

    /// Records that the state was restored from a snapshot.
    pub(super) fn note_restored(&mut self, id: NodeId, meta: &SnapshotMeta) -> Checked {
        self.process(id)?.transfers.commands_at = self.invariants.commands_at(meta.last.index);
        Ok(())
    }

    /// Requests a snapshot once the configured number of bytes or commands has been applied.
    pub(super) fn maybe_snapshot(&mut self, id: NodeId, bytes: u64) -> Checked {
        let (bytes_max, commands_max) = match self.setup.machine {
            MachineKind::Store => return Ok(()),
            MachineKind::Memory => (0, self.setup.snapshot_commands),
            MachineKind::Durable => (self.setup.snapshot_bytes, self.setup.snapshot_commands),
        };
        let applied = self.process(id)?.applied();
        let commands = self.invariants.commands_at(applied);
        let transfers = &mut self.process(id)?.transfers;
        transfers.applied_bytes += bytes;
        let is_due = |count, max| 0 < max && max <= count;
        if is_due(transfers.applied_bytes, bytes_max)
            || is_due(commands.saturating_sub(transfers.commands_at), commands_max)
        {
            (transfers.commands_at, transfers.applied_bytes) = (commands, 0);
            self.request_snapshot(id)?;
        }
        Ok(())
    }

    /// Requests a snapshot manually.
    pub(crate) fn begin_snapshot(&mut self, id: NodeId) -> Checked {
        let process = self.process(id)?;
        if process.applied() == Index::ZERO {
            return Ok(()); // there is no state yet
        }
        self.request_snapshot(id)?;
        self.finish(id)
    }

    /// The index up to which the files preserve the state. Used to check the snapshot scheduler.
    pub(super) fn survives_upto(&mut self, id: NodeId) -> Checked<Index> {
        let process = self.process(id)?;
        let saved = process.machine().durable_applied().unwrap_or(Index::ZERO);
        let newest = process.snapshots.newest().map_or(EntryId::ZERO, |info| info.meta.last);
        let applied = process.applied();
        // Until a received snapshot is restored, recovery keeps it only if the log has its last entry.
        if applied < newest.index && self.invariants.is_durable(id, newest) {
            return Ok(newest.index);
        }
        Ok(saved.max(newest.index).min(applied))
    }

    /// Whether a node has no state, and will not restore a snapshot that ends before `upto`.
    pub(super) fn may_skip(&mut self, id: NodeId, upto: EntryId) -> Checked<bool> {
        let start = self.invariants.durable_start(id).index;
        let process = self.process(id)?;
        let received = process.snapshots.newest().map(|info| info.meta.last.index);
        let next = process.node.status().needs_snapshot.or(received);
        Ok(process.applied() < start && next.is_some_and(|at_least| upto.index <= at_least))
    }

    /// Writes a frozen state in the background.
    pub(super) fn write_snapshot(
        &mut self,
        id: NodeId,
        mut frozen: Frozen<SimSnapshot>,
    ) -> Checked {
        let commands_at = self.invariants.commands_at(frozen.meta.last.index);
        let process = self.process(id)?;
        process.transfers.commands_at = commands_at;
        match frozen.begin(&process.snapshots) {
            Ok(writer) => process.transfers.making = Some((writer, frozen)),
            Err(error) => return self.on_snapshot_written(id, Err(error.into())),
        }
        let incarnation = process.incarnation;
        let delay = self.snapshot_delay(id);
        self.schedule(self.now + delay, id, NodeEvent::SnapshotMade { incarnation });
        Ok(())
    }

    fn snapshot_delay(&mut self, id: NodeId) -> u64 {
        let count = self.count(id);
        let range = nanos(self.setup.snapshot_time.0)..=nanos(self.setup.snapshot_time.1);
        self.dice.within(&range, Stream::Snapshot, id.get(), count)
    }

    pub(super) fn on_snapshot_made(&mut self, id: NodeId) -> Checked {
        let made = self.process(id)?.transfers.making.take();
        let Some((mut writer, frozen)) = made else { return Ok(()) };
        let meta = frozen.meta.clone();
        let written = frozen.write_to(&mut writer);
        let finished = written.and_then(|()| Ok(writer.finish().map(drop)?));
        if finished.is_ok() {
            self.snapshots.made += 1;
            self.note(Note::SnapshotMade { node: id, last: meta.last });
        }
        let written = WrittenSnapshot::of(&self.process(id)?.snapshots, meta);
        self.on_snapshot_written(id, finished.map(|()| written))
    }

    /// Reports the result of writing a snapshot.
    fn on_snapshot_written(
        &mut self,
        id: NodeId,
        result: std::io::Result<WrittenSnapshot>,
    ) -> Checked {
        let now = self.now;
        let process = self.process(id)?;
        process.node.on_worker(process.clock.at(now), result);
        Ok(())
    }

    // ------------------------------------------------------------------------ sending

    pub(super) fn cancel_transfer(&mut self, id: NodeId, to: NodeId, session: Session) -> Checked {
        self.drop_outgoing(id, |outgoing| outgoing.to == to && outgoing.session == session)
    }

    fn drop_outgoing(&mut self, id: NodeId, is_it: impl Fn(&Outgoing) -> bool) -> Checked {
        let outgoing = &mut self.process(id)?.transfers.outgoing;
        let ended: Vec<Outgoing> = outgoing.extract_if(.., |outgoing| is_it(outgoing)).collect();
        for Outgoing { to, session, connection, .. } in ended {
            self.send_bulk(id, to, connection.number, BulkPart::Closed);
            self.end_transfer(id, to, session, None)?;
        }
        Ok(())
    }

    pub(super) fn begin_transfer(&mut self, id: NodeId, transfer: SnapshotTransfer) -> Checked {
        let SnapshotTransfer { to, session, term, last } = transfer;
        self.drop_outgoing(id, |outgoing| outgoing.to == to)?;
        let process = self.process(id)?;
        let source = DirSnapshots(process.snapshots.clone()).source(last);
        let Ok(source) = source else { return self.end_transfer(id, to, session, None) };
        let transfer = OutgoingTransfer::new(source.offer().clone());
        let connection = Connection::new(0);
        let outgoing = Outgoing { to, session, term, last, transfer, source, connection };
        self.snapshots.sent += 1;
        self.note(Note::SnapshotOffered { node: id, to, last });
        self.connect(id, outgoing)
    }

    /// Opens a connection and offers the snapshot on it.
    fn connect(&mut self, id: NodeId, mut outgoing: Outgoing) -> Checked {
        let number = (self.count(id) << 8) | id.get();
        let to = outgoing.to;
        let offer = outgoing.transfer.connect(outgoing.session, outgoing.term);
        outgoing.connection = Connection::new(number);
        self.process(id)?.transfers.outgoing.push(outgoing);
        self.send_on(id, to, number, BulkPart::Open(offer))?;
        self.set_idle_timeout(id, number, 0)
    }

    /// Handles a closed connection by resuming or ending its transfer.
    fn on_sender_end(&mut self, id: NodeId, number: u64, error: Option<&TransferError>) -> Checked {
        let outgoing = &mut self.process(id)?.transfers.outgoing;
        let Some(at) = outgoing.iter().position(|o| o.connection.number == number) else {
            return Ok(());
        };
        let mut outgoing = outgoing.remove(at);
        let (to, session) = (outgoing.to, outgoing.session);
        self.send_bulk(id, to, number, BulkPart::Closed);
        self.snapshots.broken += 1;
        if error.is_some_and(TransferError::is_refused_by_disk) {
            let now = self.now;
            let process = self.process(id)?;
            process.node.on_snapshot_refused(process.clock.at(now), to);
        }
        if outgoing.transfer.resumes_after(error) {
            return self.connect(id, outgoing);
        }
        self.end_transfer(id, to, session, None)
    }

    fn end_transfer(
        &mut self,
        id: NodeId,
        to: NodeId,
        session: Session,
        sent: Option<EntryId>,
    ) -> Checked {
        let incarnation = self.process(id)?.incarnation;
        let event = Input::SnapshotSent { to, session, sent };
        self.schedule(self.now, id, NodeEvent::Event { incarnation, event });
        Ok(())
    }

    /// Reads and sends the chunks that the transfer requests.
    fn read_chunks(&mut self, id: NodeId, number: u64) -> Checked {
        loop {
            let outgoing = &mut self.process(id)?.transfers.outgoing;
            let Some(outgoing) = outgoing.iter_mut().find(|o| o.connection.number == number) else {
                return Ok(());
            };
            let Some(chunk) = outgoing.transfer.next_read() else { return Ok(()) };
            let to = outgoing.to;
            let read = outgoing.source.chunk(chunk);
            let frame = read.map(|bytes| chunk_frame(chunk, &bytes));
            let (is_corrupt, next) = (frame.is_err(), outgoing.transfer.on_read(frame));
            self.snapshots.rotten += u64::from(is_corrupt);
            match next {
                Ok(None) => {}
                Ok(Some(frame)) => {
                    let frame = self.maybe_corrupt(id, frame);
                    self.send_on(id, to, number, BulkPart::ToReceiver(frame))?;
                }
                Err(error) => return self.on_sender_end(id, number, Some(&error)),
            }
        }
    }

    /// Occasionally flips a bit in transit.
    fn maybe_corrupt(&mut self, id: NodeId, mut frame: Vec<u8>) -> Vec<u8> {
        let count = self.count(id);
        if !self.dice.chance(self.setup.chunk_damage, Stream::Snapshot, !id.get(), count) {
            return frame;
        }
        self.snapshots.damaged += 1;
        let len = u64::try_from(frame.len()).unwrap_or(1).max(1);
        let at = self.dice.below(len, Stream::Snapshot, !id.get(), !count);
        if let Some(byte) = frame.get_mut(usize::try_from(at).unwrap_or_default()) {
            *byte ^= 0x10;
        }
        frame
    }

    // --------------------------------------------------------------------- connections

    /// Sends on a connection, unless earlier data on it was lost.
    fn send_on(&mut self, id: NodeId, to: NodeId, number: u64, what: BulkPart) -> Checked {
        if self.connection(id, number)?.is_none_or(|connection| connection.is_broken) {
            return Ok(());
        }
        let is_sent = self.send_bulk(id, to, number, what);
        if let Some(connection) = self.connection(id, number)? {
            connection.is_broken = !is_sent;
        }
        Ok(())
    }

    fn connection(&mut self, id: NodeId, number: u64) -> Checked<Option<&mut Connection>> {
        let SnapshotTransfers { outgoing, incoming, .. } = &mut self.process(id)?.transfers;
        let outgoing = outgoing.iter_mut().map(|outgoing| &mut outgoing.connection);
        let incoming = incoming.iter_mut().map(|incoming| &mut incoming.connection);
        Ok(outgoing.chain(incoming).find(|connection| connection.number == number))
    }

    fn send_bulk(&mut self, id: NodeId, to: NodeId, connection: u64, what: BulkPart) -> bool {
        if self.nodes.len() <= place(to) {
            return false;
        }
        let bulk = Bulk { connection, what };
        let Some(at) = self.network.send_bulk(self.now, id, to, connection, bulk.byte_len()) else {
            return false;
        };
        self.schedule(at, to, NodeEvent::Bulk { from: id, bulk: Box::new(bulk) });
        true
    }

    /// Schedules the idle timeout.
    fn set_idle_timeout(&mut self, id: NodeId, connection: u64, deliveries: u64) -> Checked {
        let incarnation = self.process(id)?.incarnation;
        let at = self.now + nanos(TIMEOUT);
        self.schedule(at, id, NodeEvent::BulkSilence { incarnation, connection, deliveries });
        Ok(())
    }

    pub(super) fn on_bulk_silence(&mut self, id: NodeId, number: u64, deliveries: u64) -> Checked {
        match self.connection(id, number)? {
            Some(connection) if connection.deliveries == deliveries => self.on_closed(id, number),
            _ => Ok(()),
        }
    }

    /// Handles a connection that was closed or has timed out.
    fn on_closed(&mut self, id: NodeId, number: u64) -> Checked {
        self.on_sender_end(id, number, None)?;
        self.end_incoming(id, number, None)
    }

    pub(super) fn on_bulk(&mut self, id: NodeId, from: NodeId, bulk: Bulk) -> Checked {
        let Bulk { connection: number, what } = bulk;
        if !self.network.delivers(from, id) {
            if let Some(connection) = self.connection(id, number)? {
                connection.is_deaf = true;
            }
            return Ok(());
        }
        let bytes = match what {
            BulkPart::Open(offer) => return self.on_offer(id, from, number, &offer),
            BulkPart::Closed => return self.on_closed(id, number),
            BulkPart::ToReceiver(bytes) | BulkPart::ToSender(bytes) => bytes,
        };
        let Some(connection) = self.connection(id, number)? else {
            self.send_bulk(id, from, number, BulkPart::Closed); // earlier incarnation, or closed
            return Ok(());
        };
        if connection.is_deaf {
            return Ok(());
        }
        connection.received.extend_from_slice(&bytes);
        connection.deliveries += 1;
        let deliveries = connection.deliveries;
        self.set_idle_timeout(id, number, deliveries)?;
        while let Some(connection) = self.connection(id, number)? {
            let message = match take_message(&mut connection.received) {
                Ok(None) => break,
                Ok(Some(message)) => Ok(message),
                Err(error) => Err(error),
            };
            let transfers = &mut self.process(id)?.transfers;
            let incoming = transfers.incoming.as_mut().filter(|i| i.connection.number == number);
            if let Some(incoming) = incoming {
                match incoming.transfer.on_message(message) {
                    Ok(None) => {}
                    Ok(Some(frame)) => self.send_on(id, from, number, BulkPart::ToSender(frame))?,
                    Err(error) => return self.end_incoming(id, number, Some(&error)),
                }
                self.maybe_use_disk(id)?;
                continue;
            }
            let outgoing = transfers.outgoing.iter_mut().find(|o| o.connection.number == number);
            let Some(outgoing) = outgoing else { break };
            let (session, last) = (outgoing.session, outgoing.last);
            let deliveries = message.map_err(TransferError::from);
            let deliveries = deliveries.and_then(|message| outgoing.transfer.on_message(message));
            match deliveries {
                Ok(false) => self.read_chunks(id, number)?,
                Ok(true) => {
                    transfers.outgoing.retain(|outgoing| outgoing.connection.number != number);
                    return self.end_transfer(id, from, session, Some(last));
                }
                Err(error) => return self.on_sender_end(id, number, Some(&error)),
            }
        }
        Ok(())
    }

    // ---------------------------------------------------------------------- receiving

    fn on_offer(&mut self, id: NodeId, from: NodeId, number: u64, bytes: &[u8]) -> Checked {
        if self.process(id)?.node.workers.has_log_failed() {
            return Ok(());
        }
        let message = take_message(&mut bytes.into()).ok().flatten().unwrap_or_default();
        let Offered { term, offer, .. } = Offered::decode(message)
            .map_err(|error| format!("{id} cannot decode a snapshot offer from {from}: {error}"))?;
        let entry = match self.process(id)?.transfers.slot.enter(from, term) {
            Ok(entry) => entry,
            Err(why) => {
                self.send_final_frame(id, from, number, Err(&TransferError::Refused(why)));
                return Ok(());
            }
        };
        if let Some(replaced) = &self.process(id)?.transfers.incoming {
            let replaced = replaced.connection.number;
            self.end_incoming(id, replaced, Some(&TransferError::Replaced))?;
        }
        let process = self.process(id)?;
        match DirSnapshots(process.snapshots.clone()).receive(&offer) {
            Ok(Reception::Here) => {
                process.transfers.slot.leave(entry);
                self.on_snapshot_received(id, from, number, offer.meta)
            }
            Ok(Reception::Wanted(sink)) => {
                let next = sink.next_chunk();
                let transfer = IncomingTransfer::new(next, offer.chunk_count);
                let (want, connection) = (transfer.want(), Connection::new(number));
                let (meta, job) = (offer.meta, None);
                process.transfers.incoming =
                    Some(Incoming { from, entry, meta, transfer, sink, job, connection });
                self.snapshots.resumed += u64::from(next != 0);
                self.send_on(id, from, number, BulkPart::ToSender(want))?;
                self.set_idle_timeout(id, number, 0)?;
                self.maybe_use_disk(id)
            }
            Err(error) => {
                process.transfers.slot.leave(entry);
                self.send_final_frame(id, from, number, Err(&TransferError::Sink(error)));
                Ok(())
            }
        }
    }

    /// Starts the next disk job of an incoming transfer, if none is running.
    fn maybe_use_disk(&mut self, id: NodeId) -> Checked {
        let process = self.process(id)?;
        let incarnation = process.incarnation;
        let Some(incoming) = &mut process.transfers.incoming else { return Ok(()) };
        let Some(job) = incoming.transfer.next_job() else { return Ok(()) };
        incoming.job = Some(job);
        let connection = incoming.connection.number;
        let delay = self.small_delay(id, Stream::Snapshot);
        self.schedule(self.now + delay, id, NodeEvent::BulkWritten { incarnation, connection });
        Ok(())
    }

    /// Completes the disk job of an incoming transfer.
    pub(super) fn on_bulk_written(&mut self, id: NodeId, number: u64) -> Checked {
        let transfers = &mut self.process(id)?.transfers;
        let is_it = |incoming: &mut Incoming| incoming.connection.number == number;
        let Some(mut incoming) = transfers.incoming.take_if(is_it) else { return Ok(()) };
        let from = incoming.from;
        match incoming.job.take() {
            None => Ok(()),
            Some(SinkJob::Put { number: chunk, chunk: bytes }) => {
                let result = incoming.sink.put(chunk, &bytes);
                let next = incoming.transfer.on_put(result);
                transfers.incoming = Some(incoming);
                match next {
                    Ok(frame) => self.send_on(id, from, number, BulkPart::ToSender(frame))?,
                    Err(error) => return self.end_incoming(id, number, Some(&error)),
                }
                self.maybe_use_disk(id)
            }
            Some(SinkJob::Finish) => {
                let Incoming { entry, meta, sink, .. } = incoming;
                transfers.slot.leave(entry);
                match sink.finish() {
                    Ok(()) => self.on_snapshot_received(id, from, number, meta),
                    Err(error) => {
                        self.send_final_frame(id, from, number, Err(&TransferError::Sink(error)));
                        Ok(())
                    }
                }
            }
        }
    }

    fn on_snapshot_received(
        &mut self,
        id: NodeId,
        from: NodeId,
        number: u64,
        meta: SnapshotMeta,
    ) -> Checked {
        self.note(Note::SnapshotReceived { node: id, from, last: meta.last });
        self.handle(id, Input::SnapshotReceived { from, meta })?;
        self.send_final_frame(id, from, number, Ok(()));
        Ok(())
    }

    /// Aborts an incoming transfer.
    fn end_incoming(&mut self, id: NodeId, number: u64, error: Option<&TransferError>) -> Checked {
        let transfers = &mut self.process(id)?.transfers;
        let is_it = |incoming: &mut Incoming| incoming.connection.number == number;
        let Some(Incoming { from, entry, connection, .. }) = transfers.incoming.take_if(is_it)
        else {
            return Ok(());
        };
        transfers.slot.leave(entry);
        match error {
            Some(error) if !connection.is_broken => {
                self.send_final_frame(id, from, number, Err(error));
            }
            _ => {
                self.send_bulk(id, from, number, BulkPart::Closed);
            }
        }
        Ok(())
    }

    /// Sends the receiver's final frame and closes the connection.
    fn send_final_frame(
        &mut self,
        id: NodeId,
        from: NodeId,
        number: u64,
        end: Result<(), &TransferError>,
    ) {
        if let Some(frame) = last_frame(end) {
            self.send_bulk(id, from, number, BulkPart::ToSender(frame));
        }
        self.send_bulk(id, from, number, BulkPart::Closed);
    }
}
