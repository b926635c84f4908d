//! The buffer that holds the keys and values of a range response.

use bytes::Bytes;

use super::STEP_BYTES;

/// The maximum size of a response buffer, unless a single value is larger.
const CHUNK_BYTES_MAX: usize = 64 << 20;

/// An append-only byte buffer made of chunks. Unlike a `Vec`, it never copies its contents to grow.
#[derive(Debug, Default)]
pub(super) struct Chunks {
    chunks: Vec<Vec<u8>>,
    len: usize,
}

/// A byte range within [`Chunks`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Slice {
    chunk: usize,
    start: usize,
    end: usize,
}

impl Chunks {
    /// Allocates the first chunk for an expected total of `bytes`, up to one step's worth.
    pub(super) fn expect(&mut self, bytes: usize) {
        self.chunks.push(Vec::with_capacity(bytes.min(STEP_BYTES)));
    }

    /// Appends bytes and returns their location.
    pub(super) fn add(&mut self, new: &[u8]) -> Slice {
        let has_capacity = |chunk: &Vec<u8>| new.len() <= chunk.capacity() - chunk.len();
        if !self.chunks.last().is_some_and(has_capacity) {
            // Chunks grow geometrically, because the allocator returns large ones to the system at
            // once but retains small ones. Untouched pages use no memory.
            let bytes = self.len.clamp(STEP_BYTES, CHUNK_BYTES_MAX);
            self.chunks.push(Vec::with_capacity(new.len().max(bytes)));
        }
        self.len += new.len();
        let number = self.chunks.len() - 1;
        let chunk = &mut self.chunks[number];
        let start = chunk.len();
        chunk.extend_from_slice(new);
        Slice { chunk: number, start, end: chunk.len() }
    }

    pub(super) fn get(&self, at: Slice) -> &[u8] {
        &self.chunks[at.chunk][at.start..at.end]
    }

    pub(super) fn freeze(self) -> Vec<Bytes> {
        self.chunks.into_iter().map(Bytes::from).collect()
    }
}

impl Slice {
    pub(super) fn of(self, chunks: &[Bytes]) -> Bytes {
        chunks[self.chunk].slice(self.start..self.end)
    }
}
