//! The writer thread, which flushes frames and runs checkpoints and compaction.

use std::{
    io, mem,
    sync::{Arc, atomic::Ordering},
    thread::JoinHandle,
    time::Duration,
};

use kontiki_disk::spawn_thread;

use crate::{
    error::Fatal,
    maintenance::write_times::WriteTimer,
    storage::{
        files::{DurableMark, Format},
        frame::Position,
        segment::Segment,
        tail::Chunk,
    },
    store::Shared,
};

/// Short steps are repeated for this long before a pause, so that pauses do not dominate a large job.
const WORK_MIN: Duration = Duration::from_millis(1);

/// The pause after compaction or checkpoint work is as long as that work, within these limits. That
/// leaves half of the disk bandwidth to other writes, however slow the disk is.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Background writes are synced in steps of this size, because a sync of the Raft log waits for
/// everything that is already queued at the disk.
pub(crate) const SYNC_BYTES: usize = 1 << 20;

/// A larger backlog is flushed in larger steps, so that a disk with slow syncs keeps up.
const FLUSH_STEPS_MAX: usize = 8;

/// The maximum number of pauses between flushes.
const PAUSES_PER_FLUSH: usize = 16;

/// Requests to the writer thread.
#[derive(Debug, Default)]
pub(crate) struct Signal {
    /// There is pending work.
    pub(crate) is_dirty: bool,
    /// Enough bytes are buffered to flush immediately.
    pub(crate) is_urgent: bool,
    /// The store is closing.
    pub(crate) is_stopping: bool,
}

/// The durable extent of the files.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flushed {
    /// The position after the last durable frame.
    pub(crate) position: Position,
    /// The number and end offset of that frame.
    pub(crate) mark: DurableMark,
    /// The mark that is recorded in `STATE`.
    pub(crate) persisted_mark: DurableMark,
    /// The compact revision at `persisted_mark`.
    pub(crate) persisted_compact_revision: i64,
    /// Bytes written since the last checkpoint of the index.
    pub(crate) since_checkpoint: u64,
    /// A restore has switched to another epoch, so this state must not write `STATE`.
    pub(crate) is_replaced: bool,
    /// The format version in `STATE`.
    pub(crate) format: Format,
}

/// Spawns the writer thread. It exits on request or at the first error, which the next `apply`
/// reports.
pub(crate) fn spawn(shared: Arc<Shared>) -> io::Result<JoinHandle<()>> {
    spawn_thread("store-writer", move || {
        // The error is recorded in `shared`.
        if run(&shared).is_err() {
            assert!(shared.check().is_err(), "the writer error must be recorded in the store");
        }
    })
}

fn run(shared: &Shared) -> Result<(), Fatal> {
    loop {
        let mut worked = shared.work()?;
        for _ in 0..PAUSES_PER_FLUSH {
            if worked.is_none_or(|worked| shared.pause(worked.clamp(PAUSE_MIN, PAUSE_MAX))) {
                break;
            }
            worked = shared.work()?;
        }
        if worked.is_none() && !shared.wait_for_work() {
            return Ok(());
        }
        let is_stopping = {
            let mut signal = shared.signal.lock();
            let Signal { is_stopping, .. } = *signal;
            *signal = Signal { is_stopping, ..Signal::default() };
            is_stopping
        };
        if is_stopping {
            return Ok(());
        }
        shared.flush()?;
        if shared.is_full() || 0 < shared.state.read().tail.bytes() {
            // A full disk or the log has held frames back. Retry after the flush interval.
            shared.wake_writer(0);
        }
    }
}

impl Shared {
    /// Performs maintenance steps for at least [`WORK_MIN`]. Returns the time that they took, or
    /// `None` if no work is left.
    fn work(&self) -> Result<Option<Duration>, Fatal> {
        let began = WriteTimer::now();
        while self.maintenance_step()? {
            let worked = began.elapsed();
            if WORK_MIN <= worked {
                return Ok(Some(worked));
            }
        }
        Ok(None)
    }

    /// Waits until a flush is due. Returns `false` if the store is closing.
    fn wait_for_work(&self) -> bool {
        let mut signal = self.signal.lock();
        self.wake.wait_while(&mut signal, |signal| !signal.is_dirty && !signal.is_stopping);
        // The flush is due whether or not the wait times out.
        let _timed_out = self.wake.wait_while_for(
            &mut signal,
            |signal| !signal.is_urgent && !signal.is_stopping,
            self.options.flush_interval,
        );
        !signal.is_stopping
    }

    /// Pauses between steps. Returns `true` if an urgent flush or a shutdown interrupts the pause.
    fn pause(&self, duration: Duration) -> bool {
        let mut signal = self.signal.lock();
        let keeps_waiting = |signal: &mut Signal| !signal.is_urgent && !signal.is_stopping;
        !self.wake.wait_while_for(&mut signal, keeps_waiting, duration).timed_out()
    }

    /// Notifies the writer that `pending` bytes are buffered. Repeated calls are cheap.
    pub(crate) fn wake_writer(&self, pending: usize) {
        let is_urgent = self.options.flush_bytes <= pending && !self.is_full();
        let mut signal = self.signal.lock();
        if !signal.is_dirty || (is_urgent && !signal.is_urgent) {
            signal.is_dirty = true;
            signal.is_urgent |= is_urgent;
            self.wake.notify_one();
        }
    }

    /// Makes the applied commands that the log covers, and their position, durable. If the disk is full, sets
    /// [`is_full`](Self::is_full) and returns `Ok`, and the next call retries.
    ///
    /// Any error is fatal. After a failed sync, the page cache may differ from the disk, and only
    /// reopening the store can determine what is durable.
    pub(crate) fn flush(&self) -> Result<(), Fatal> {
        self.check()?;
        let mut flushed = self.flushed.lock();
        let limit = self.flush_limit();
        let chunks = {
            let mut state = self.state.write();
            // Check again under the locks. Their previous holder may have failed during a command
            // or a sync, and nothing may be written after either.
            self.check()?;
            for value in mem::take(&mut *self.fetched.lock()) {
                state.index.warm(&value.key, value.at, value.value);
            }
            state.index.evict();
            state.mark();
            state.tail.seal_upto(limit)
        };
        let mut is_full = false;
        for part in flush_steps(&chunks) {
            match self.write(&mut flushed, part).map_err(|fatal| self.fail(fatal))? {
                Written::Durable => _ = self.flush_done.notify_all(),
                Written::NoSpace => {
                    self.remove_checkpoints();
                    is_full = true;
                    break;
                }
            }
        }
        self.is_full.store(is_full, Ordering::Release);
        self.flush_done.notify_all();
        Ok(())
    }

    /// Writes chunks of one segment and makes them durable.
    fn write(&self, flushed: &mut Flushed, chunks: &[Arc<Chunk>]) -> Result<Written, Fatal> {
        let (Some(first), Some(last)) = (chunks.first(), chunks.last()) else {
            return Ok(Written::Durable);
        };
        let format = {
            let state = self.state.read();
            Format::needed_for(state.tables.had_metadata(), state.tail.had_compressed())
        };
        if flushed.format < format && !flushed.is_replaced {
            // The format version must be durable before the first frame that needs it.
            if !self.files.write_state(flushed.mark, format)? {
                return Ok(Written::NoSpace);
            }
            flushed.format = format;
        }
        let known = self.state.read().segments.get(first.segment).and_then(|usage| {
            let segment = usage.segment.as_ref()?;
            Some(Arc::clone(segment))
        });
        let began = WriteTimer::now();
        let segment = match known {
            Some(segment) => segment,
            None => {
                // The previous segment is sealed. Record that, so that recovery treats an invalid
                // frame in it as corruption.
                self.persist_mark(flushed)?;
                let path = self.files.segment_path(&first.header);
                match full(
                    Segment::create(&*self.files.disk, path, first.header),
                    "create a segment in",
                )? {
                    Some(segment) => Arc::new(segment),
                    None => return Ok(Written::NoSpace),
                }
            }
        };
        for chunk in chunks {
            let written = segment.file.write_at(chunk.start.into(), &chunk.bytes);
            if full(written, "write to")?.is_none() {
                return Ok(Written::NoSpace);
            }
        }
        // A failed sync may discard the written data. The next attempt rewrites all of it, because
        // chunks stay buffered until they are durable.
        if full(segment.file.sync_data(), "sync")?.is_none() {
            return Ok(Written::NoSpace);
        }
        if flushed.mark.segment_seq != first.header.seq
            && full(self.files.sync_dir(), "sync the directory of")?.is_none()
        {
            return Ok(Written::NoSpace); // the retry recreates the file
        }
        self.meters.flushes.done(began);
        flushed.mark = DurableMark {
            segment_seq: first.header.seq,
            offset: last.end(),
            frame_seq: last.last_frame,
        };
        flushed.position = last.position;
        let bytes: usize = chunks.iter().map(|chunk| chunk.bytes.len()).sum();
        flushed.since_checkpoint += bytes as u64;
        let mut state = self.state.write();
        state.segments.written(first.segment, &segment, last.end());
        let forgotten = state.tail.release(chunks.len());
        state.durable_frame = last.last_frame;
        self.update_sizes(&state);
        drop(state);
        drop(forgotten);
        self.durable_applied.store(last.position.applied_index, Ordering::Release);
        Ok(Written::Durable)
    }

    /// Records the durable position in `STATE`. Does nothing if the disk is full.
    pub(crate) fn persist_mark(&self, flushed: &mut Flushed) -> Result<(), Fatal> {
        let is_due = !flushed.is_replaced && flushed.persisted_mark != flushed.mark;
        if is_due && self.files.write_state(flushed.mark, flushed.format)? {
            flushed.persisted_mark = flushed.mark;
        }
        if flushed.persisted_mark == flushed.mark {
            flushed.persisted_compact_revision = flushed.position.compact_revision;
        }
        Ok(())
    }
}

/// Groups chunks into steps with one sync each. A step stays within one segment.
fn flush_steps(chunks: &[Arc<Chunk>]) -> impl Iterator<Item = &[Arc<Chunk>]> {
    let backlog: usize = chunks.iter().map(|chunk| chunk.bytes.len()).sum();
    let (step_bytes, mut bytes) = (SYNC_BYTES.max(backlog / FLUSH_STEPS_MAX), 0);
    chunks.chunk_by(move |chunk, next| {
        bytes += chunk.bytes.len();
        let continues = chunk.segment == next.segment && bytes < step_bytes;
        if !continues {
            bytes = 0;
        }
        continues
    })
}

/// The outcome of a write.
enum Written {
    Durable,
    /// The disk is full. No data is lost, and the write can be retried.
    NoSpace,
}

/// Maps a full disk to `None`, and any other error to [`Fatal`].
pub(crate) fn full<T>(result: io::Result<T>, op: &'static str) -> Result<Option<T>, Fatal> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if is_no_space(&error) => Ok(None),
        Err(error) => Err(Fatal::io(op, error)),
    }
}

pub(crate) fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use crate::{CompactRequest, PutRequest, Request, Store, StoreOptions};

    /// A step takes microseconds, so only a rare one fills the time between two pauses.
    #[test]
    fn compaction_does_not_pause_after_every_step() {
        let options = StoreOptions { background: false, ..StoreOptions::default() };
        let store = Store::in_memory(options).unwrap();
        let put = |n: u64| PutRequest { key: n.to_string().into(), ..PutRequest::default() };
        let mut batch: Vec<_> = (1..=50_000).map(|n| (n, 1, Request::Put(put(n)))).collect();
        batch.push((50_001, 1, Request::Compact(CompactRequest { revision: 2, physical: false })));
        store.apply(&batch, (50_001, 1)).unwrap();
        store.flush().unwrap();
        let shared = store.shared();
        let pauses = std::iter::from_fn(|| shared.work().unwrap()).count();
        assert!(pauses < 50, "{pauses} pauses in 100 steps");
        assert_eq!(shared.compaction.lock().done(), 2);
    }
}
