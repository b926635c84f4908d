//! Sends the events of a revision that do not fit into memory together.
//!
//! They are read twice, in parts: to measure them, and to send them. A watcher that accepts fragments
//! gets those. Any other gets one message, whose pieces are sent while they are read.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_store::{OversizedRevision, ReadBounds, StoreError, WatchEvent};

use super::{
    out_of_memory,
    outbox::{self, EncodedEvents, EventOptions, EventsSize, Outbox},
};
use crate::{
    api::streamed::failure_of,
    memory::clients::{Charge, Purpose, Share},
    net::grpc::{Delivery, ResponseSender},
    state::service::{ReadFailure, Service, piece_bytes},
    status::{Failure, interrupted, length_changed},
};

/// Reads a revision for one watcher.
#[derive(Clone)]
pub(super) struct Reader {
    pub(super) service: Arc<Service>,
    pub(super) share: Arc<Share>,
    pub(super) wanted: EventOptions,
    pub(super) rest: OversizedRevision,
}

impl Reader {
    /// Returns the size of the events that pass the watcher's filters.
    pub(super) async fn measure(mut self) -> Result<EventsSize, ReadFailure> {
        let wanted = self.wanted;
        let mut size = EventsSize::default();
        while !self.rest.is_finished() {
            let (part, _) = self.next_part(move |events| wanted.measure(events)).await?;
            size.count += part.count;
            size.bytes += part.bytes;
        }
        Ok(size)
    }

    /// Sends the events. Nothing else may be sent on the stream meanwhile, or after a failure.
    pub(super) async fn send(
        self,
        watch_id: i64,
        size: EventsSize,
        delivery: Delivery,
        responses: ResponseSender,
    ) -> Result<(), Failure> {
        if size.count == 0 {
            return Ok(());
        }
        if self.wanted.fragments {
            return self.send_fragments(watch_id, size.count, &responses).await;
        }
        let header = self.service.header(self.rest.revision());
        let head = outbox::message_head(&header, watch_id, size.bytes)?;
        match delivery {
            Delivery::Pieces => self.send_pieces(head, size.bytes, &responses).await,
            Delivery::Whole => self.send_whole(head, size.bytes, &responses).await,
        }
    }

    async fn send_fragments(
        mut self,
        watch_id: i64,
        mut events_left: usize,
        responses: &ResponseSender,
    ) -> Result<(), Failure> {
        let header = self.service.header(self.rest.revision());
        let bytes_max = self.service.settings.limits.message_bytes_max();
        let wanted = self.wanted;
        while 0 < events_left {
            let permit = responses.reserve().await.map_err(|_| interrupted())?;
            let encode = move |events: &[Arc<WatchEvent>]| {
                let is_last = events_left <= wanted.measure(events).count;
                let encoded = EncodedEvents::part(&header, events, wanted, bytes_max, is_last);
                let mut frames = Outbox::default();
                frames.push_events(watch_id, &encoded, 1);
                (frames.into_bytes(), encoded.event_count)
            };
            let ((frames, count), charge) =
                self.next_part(encode).await.map_err(failure_in_stream)?;
            events_left = self.subtract(events_left, count)?;
            if 0 < count {
                permit.send(Ok(self.share.hold(frames, charge)));
            }
        }
        Ok(())
    }

    async fn send_pieces(
        mut self,
        head: Vec<u8>,
        mut bytes_left: usize,
        responses: &ResponseSender,
    ) -> Result<(), Failure> {
        responses.send(Ok(head.into())).await.map_err(|_| interrupted())?;
        while 0 < bytes_left {
            let permit = responses.reserve().await.map_err(|_| interrupted())?;
            let (piece, charge) = self.next_piece(&mut bytes_left).await?;
            if !piece.is_empty() {
                permit.send(Ok(self.share.hold(piece, charge)));
            }
        }
        Ok(())
    }

    async fn send_whole(
        mut self,
        mut frame: Vec<u8>,
        mut bytes_left: usize,
        responses: &ResponseSender,
    ) -> Result<(), Failure> {
        // Reading the parts needs memory too.
        if self.service.memory.client_bytes_max() / 2 < bytes_left as u64 {
            return Err(StoreError::TooLarge.into());
        }
        let charge = self.share.try_charge(Purpose::Large, bytes_left).ok_or_else(out_of_memory)?;
        frame.reserve_exact(bytes_left);
        while 0 < bytes_left {
            frame.extend_from_slice(&self.next_piece(&mut bytes_left).await?.0);
        }
        drop(charge);
        let frame = self.share.hold_required(frame.into());
        responses.send(Ok(frame)).await.map_err(|_| interrupted())
    }

    /// Encodes the next elements of the field `events`.
    async fn next_piece(&mut self, bytes_left: &mut usize) -> Result<(Bytes, Charge), Failure> {
        let wanted = self.wanted;
        let (piece, charge) = self
            .next_part(move |events| wanted.encode_field(events))
            .await
            .map_err(failure_in_stream)?;
        *bytes_left = self.subtract(*bytes_left, piece.len())?;
        Ok((piece, charge))
    }

    /// Returns what is left of a measured amount after a part, unless the parts contradict it.
    fn subtract(&self, measured: usize, part: usize) -> Result<usize, Failure> {
        let left = measured.checked_sub(part);
        left.filter(|left| *left == 0 || !self.rest.is_finished()).ok_or_else(length_changed)
    }

    /// Reads and converts the next part on another thread.
    async fn next_part<T: Send + 'static>(
        &mut self,
        convert: impl Fn(&[Arc<WatchEvent>]) -> T + Clone + Send + 'static,
    ) -> Result<(T, Charge), ReadFailure> {
        let bytes_max = piece_bytes(&self.share);
        let start = self.rest.clone();
        let read = move |_: &Service, bounds: ReadBounds<'_>| {
            let mut rest = start.clone();
            let events = rest.next_part(ReadBounds { bytes_max, ..bounds })?;
            Ok((convert(&events), rest))
        };
        let ((part, rest), charge) = self.service.read_piece(&self.share, bytes_max, read).await?;
        self.rest = rest;
        Ok((part, charge))
    }
}

/// Both a lack of memory and the end of the pin make the client resume its watch.
fn failure_in_stream(failure: ReadFailure) -> Failure {
    if matches!(failure, ReadFailure::NoMemory) { out_of_memory() } else { failure_of(failure) }
}
