//! Random access to the bytes of a snapshot, so that it can be sent without writing a copy.

use std::{io, sync::atomic::Ordering};

use crate::{
    snapshot::{StoreSnapshot, encode_header, section_header},
    storage::segment::SEGMENT_HEADER_BYTES,
};

impl StoreSnapshot {
    /// Flushes the store, and releases the snapshot's share of the unflushed frames. Returns whether
    /// the snapshot's state is durable, which a full disk or [the log](crate::Store::follow_log) may
    /// prevent. Blocks on the disk.
    #[must_use]
    pub fn make_durable(&mut self) -> bool {
        // A replaced or closed store must not write to its files again.
        let Some(shared) = self.store.upgrade().filter(|it| !it.signal.lock().is_stopping) else {
            return false;
        };
        if shared.flush().is_err() {
            return false;
        }
        let files = shared.state.read().segments.in_order();
        for part in &mut self.history.parts {
            let Some(end) = part.chunks.last().map(|chunk| chunk.end()) else { continue };
            let usage = files.iter().map(|(_, usage)| usage).find(|it| it.header == part.header);
            // The segment may have been rewritten meanwhile. Its chunks then stay in memory.
            if let Some(segment) =
                usage.filter(|it| end <= it.end).and_then(|it| it.segment.clone())
            {
                part.file = Some((segment, end));
                part.chunks.clear();
            }
        }
        self.applied().0 <= shared.durable_applied.load(Ordering::Acquire)
    }

    /// Reads the bytes that [`write_to`](Self::write_to) writes from `offset` on. **They are not
    /// verified**, so compare them with checksums of what `write_to` has written.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable, or the snapshot ends before `buf` is full.
    pub fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let mut target = Target { skip: offset, buf };
        target.copy(&encode_header(&self.history.position, self.history.parts.len())?)?;
        for part in &self.history.parts {
            target.copy(&section_header(part))?;
            if let Some((segment, end)) = &part.file {
                let start = SEGMENT_HEADER_BYTES as u64;
                target.read(end - start, |at, buf| segment.file.read_at(start + at, buf))?;
            }
            part.chunks.iter().try_for_each(|chunk| target.copy(&chunk.bytes))?;
        }
        // The end contains the checksum of all other bytes.
        if !target.buf.is_empty() && self.end.get().is_none() {
            self.write_to(&mut io::sink())?;
        }
        target.copy(self.end.get().map_or(&[], Vec::as_slice))?;
        if target.buf.is_empty() { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}

/// A buffer that is filled from consecutive sections, after skipping some of their bytes.
struct Target<'a> {
    skip: u64,
    buf: &'a mut [u8],
}

impl Target<'_> {
    /// Passes a section of `len` bytes. `read` receives an offset within it.
    fn read(
        &mut self,
        len: u64,
        read: impl FnOnce(u64, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let start = self.skip.min(len);
        self.skip -= start;
        let count = usize::try_from(len - start).unwrap_or(usize::MAX).min(self.buf.len());
        let (front, back) = std::mem::take(&mut self.buf).split_at_mut(count);
        self.buf = back;
        if front.is_empty() { Ok(()) } else { read(start, front) }
    }

    fn copy(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.read(bytes.len() as u64, |at, buf| {
            let at = usize::try_from(at).map_err(io::Error::other)?;
            buf.copy_from_slice(&bytes[at..][..buf.len()]);
            Ok(())
        })
    }
}
