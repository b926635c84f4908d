//! Charges the input that a connection has read, but not yet turned into a request.

use std::{future::poll_fn, task::Poll};

use crate::{
    memory::clients::{Kept, Purpose, Share},
    net::read_quota::{ReadQuota, Unparsed},
};

/// This much is part of the charge for the connection itself.
const INCLUDED_BYTES: usize = 8 << 10;

/// hyper's read buffer grows to about 400 KiB, and a WebSocket's to less.
const HTTP1_BYTES_MAX: usize = 512 << 10;

/// One byte of an HTTP/2 header block can decode to an entry of a header map, of this size.
const FIELD_BYTES: usize = 128;

/// The memory of the largest header list, with the copies of its block.
const FIELDS_BYTES_MAX: usize = 4 << 20;

/// The read buffers of one connection.
pub(super) struct ReadBuffers<'a> {
    share: &'a Share,
    quota: &'a ReadQuota,
    memory: Kept,
    /// The HTTP/1 input since the last request or message.
    pending_bytes: usize,
    /// [`Share::received_count`] at that time.
    received_count: usize,
    /// Buffers never shrink, so their largest content counts.
    peak_bytes: usize,
}

impl<'a> ReadBuffers<'a> {
    pub(super) fn new(share: &'a Share, quota: &'a ReadQuota) -> Self {
        let memory = share.charge_used(Purpose::Stream, 0);
        Self { share, quota, memory, pending_bytes: 0, received_count: 0, peak_bytes: 0 }
    }

    /// Completes when the buffers have outgrown the available memory. It needs no waker, because it is
    /// polled after each turn of the connection.
    pub(super) async fn overflowed(&mut self) {
        poll_fn(|_| if self.try_update() { Poll::Pending } else { Poll::Ready(()) }).await;
    }

    fn try_update(&mut self) -> bool {
        let Unparsed { http1_bytes, block_bytes, block_bytes_max } = self.quota.take_unparsed();
        self.pending_bytes = (self.pending_bytes + http1_bytes).min(HTTP1_BYTES_MAX);
        // A header block is buffered once as it arrives, and once decompressed.
        self.peak_bytes = self.peak_bytes.max(self.pending_bytes).max(2 * block_bytes_max);
        if self.received_count != self.share.received_count() {
            self.received_count = self.share.received_count();
            self.pending_bytes = 0;
        }
        let fields_bytes = block_bytes.saturating_mul(FIELD_BYTES).min(FIELDS_BYTES_MAX);
        let bytes = (self.peak_bytes + fields_bytes).saturating_sub(INCLUDED_BYTES);
        self.memory.try_resize(bytes)
    }
}
