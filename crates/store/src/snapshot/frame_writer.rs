//! Encodes and indexes the frames of a [loader](super::loader), while its caller decodes the next.

use std::{
    mem,
    sync::{
        Arc,
        mpsc::{self, Receiver, Sender},
    },
    thread,
};

use parking_lot::Mutex;

use crate::{error::Fatal, storage::record::Event, store::Shared};

/// The buffers of a larger frame are not reused, because nothing counts their capacity.
const REUSED_BYTES_MAX: u64 = 8 << 20;

/// The events of one frame.
#[derive(Debug, Default)]
pub(super) struct Frame {
    /// Each has the lengths of its key and value in `bytes`.
    events: Vec<(Event<'static>, usize, usize)>,
    bytes: Vec<u8>,
}

impl Frame {
    pub(super) fn push(&mut self, event: &Event<'_>) {
        self.bytes.extend_from_slice(event.key);
        self.bytes.extend_from_slice(event.value);
        let Event { version, is_compressed, .. } = *event;
        let header = Event { version, key: &[], value: &[], is_compressed };
        self.events.push((header, event.key.len(), event.value.len()));
    }

    /// The size of the keys and values.
    pub(super) fn data_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// The memory that it takes to store this frame, which copies its buffers.
    pub(super) fn memory_bytes(&self) -> u64 {
        2 * (size_of_val(&self.events[..]) + self.bytes.len()) as u64
    }

    /// Moves the events into the store, and returns the memory of its state.
    fn store(&mut self, shared: &Shared) -> Result<u64, Fatal> {
        let is_reused = self.memory_bytes() <= REUSED_BYTES_MAX;
        let mut state = shared.write_state()?;
        state.tail.begin();
        let mut rest = &self.bytes[..];
        for (header, key_len, value_len) in self.events.drain(..) {
            let (key, value) = rest[..key_len + value_len].split_at(key_len);
            rest = &rest[key_len + value_len..];
            let location = state.tail.push(&Event { key, value, ..header });
            state.index.replay(key, &header.version, location);
            state.position.revision = state.position.revision.max(header.version.at.main);
        }
        if is_reused {
            self.bytes.clear();
        } else {
            *self = Self::default();
        }
        state.end_frame();
        let memory_bytes = state.memory_bytes();
        let pending = state.tail.bytes();
        drop(state);
        shared.wake_writer(pending);
        if shared.options.pending_bytes_max < pending {
            shared.flush()?;
        }
        Ok(memory_bytes)
    }
}

/// Stores one frame at a time, on its own thread if the store may have threads.
#[derive(Debug)]
pub(super) struct FrameWriter {
    worker: Option<Worker>,
    /// The memory of the frame that the worker has.
    in_flight_bytes: Option<u64>,
    /// The memory of the state before that frame.
    stored_bytes: u64,
}

/// A thread that ends with this value. Between frames, it does not keep the store open.
#[derive(Debug)]
struct Worker {
    frames: Sender<(Arc<Shared>, Frame)>,
    /// The lock only keeps the loader `Sync`.
    results: Mutex<Receiver<Result<(Frame, u64), Fatal>>>,
}

impl Worker {
    fn spawn() -> Option<Self> {
        let (frames, queue) = mpsc::channel::<(Arc<Shared>, Frame)>();
        let (sender, results) = mpsc::channel();
        let run = move || {
            for (shared, mut frame) in queue {
                let stored = frame.store(&shared);
                drop(shared);
                drop(sender.send(stored.map(|memory_bytes| (frame, memory_bytes))));
            }
        };
        thread::Builder::new().name("store-loader".into()).spawn(run).ok()?;
        Some(Self { frames, results: Mutex::new(results) })
    }
}

impl FrameWriter {
    pub(super) fn new(shared: &Shared) -> Self {
        let worker = shared.options.background.then(Worker::spawn).flatten();
        Self { worker, in_flight_bytes: None, stored_bytes: 0 }
    }

    /// The memory of all frames that were written. It does not depend on the worker's progress.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.stored_bytes + self.in_flight_bytes.unwrap_or(0)
    }

    /// Begins to store `frame`, and leaves an empty one. An error may be of the previous frame.
    pub(super) fn write(&mut self, shared: Arc<Shared>, frame: &mut Frame) -> Result<(), Fatal> {
        let empty = self.wait()?;
        let Some(worker) = &self.worker else {
            self.stored_bytes = frame.store(&shared)?;
            return Ok(());
        };
        self.in_flight_bytes = Some(frame.memory_bytes());
        let sent = worker.frames.send((shared, mem::replace(frame, empty)));
        assert!(sent.is_ok(), "the loader thread has panicked");
        Ok(())
    }

    /// Waits until all frames are stored. Returns an empty frame for reuse.
    pub(super) fn wait(&mut self) -> Result<Frame, Fatal> {
        let Some((worker, _)) = self.worker.as_mut().zip(self.in_flight_bytes.take()) else {
            return Ok(Frame::default());
        };
        let result = worker.results.get_mut().recv().expect("the loader thread has panicked");
        let (frame, memory_bytes) = result?;
        self.stored_bytes = memory_bytes;
        Ok(frame)
    }
}

/// The owner of an abandoned loader may remove its directory, so nothing may be written later.
impl Drop for FrameWriter {
    fn drop(&mut self) {
        if !thread::panicking() {
            drop(self.wait());
        }
    }
}
