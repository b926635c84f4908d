//! Charges the tables in which `h2` keeps the streams and queued frames of a connection.
//!
//! The tables never shrink, so their largest size counts for as long as the connection is open.

use crate::memory::clients::{Kept, Purpose, Share};

/// The entries of one stream.
const ENTRY_BYTES: usize = 1 << 10;

/// The charge grows in steps of this many streams. The first is part of the charge for the connection.
const STEP: usize = 16;

/// The smallest frame that opens a stream.
const REQUEST_BYTES_MIN: usize = 12;

pub(super) struct Tables {
    memory: Kept,
    /// The requests that may have ended, but whose responses wait for the socket.
    queued: usize,
}

impl Tables {
    pub(super) fn new(share: &Share) -> Self {
        Self { memory: share.charge_used(Purpose::Stream, 0), queued: 0 }
    }

    pub(super) fn on_accepted(&mut self) {
        self.queued += 1;
    }

    /// `blocked_bytes` is the input that was read while the client did not read.
    pub(super) fn update(&mut self, running: usize, blocked_bytes: usize) {
        self.queued = self.queued.min(blocked_bytes / REQUEST_BYTES_MIN);
        // A queued response also holds its headers.
        let bytes = (running + 2 * self.queued) / STEP * STEP * ENTRY_BYTES;
        if self.memory.bytes() < bytes {
            self.memory.resize(bytes);
        }
    }
}
