//! The audit log: a bounded queue of JSON lines, and the thread that writes them.
//!
//! Requests never wait for the log. Records that do not fit in the queue are counted, and a `Lost`
//! record takes their place.

pub(crate) mod line;

use std::{
    fmt, io, mem,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;

use line::Line;

/// About 80,000 records. The batch that is being written can be as large.
const QUEUE_BYTES_MAX: usize = 16 << 20;

const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// How long a shutdown waits for a stalled output.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of an [`AuditLog`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct AuditOptions {
    /// The name of the member, for every record.
    pub member: String,
    /// Reads are recorded if they may return a key with one of these prefixes.
    pub read_prefixes: Vec<Bytes>,
    /// The last line that the output already contains. Unless it marks a clean stop, the log starts
    /// with a `Lost` record.
    pub last_line: Option<Vec<u8>>,
}

/// Records the requests that one member receives. Pass it in [`ServerOptions`](crate::ServerOptions).
#[derive(Clone)]
pub struct AuditLog(Arc<Shared>);

struct Shared {
    options: AuditOptions,
    queue: Mutex<Queue>,
    lost: AtomicU64,
    failures: AtomicU64,
}

#[derive(Default)]
struct Queue {
    lines: Vec<u8>,
    /// The number of records after `lines` that were dropped.
    lost: u64,
    /// Replaces [`QUEUE_BYTES_MAX`] on a member with little memory.
    bytes_max: Option<usize>,
    next_warning: Option<Instant>,
}

impl fmt::Debug for AuditLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AuditLog").field(&self.0.options).finish()
    }
}

impl PartialEq for AuditLog {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for AuditLog {}

/// The thread of an [`AuditLog`]. Drop it after the server has stopped, to write the last records.
#[derive(Debug)]
#[must_use = "dropping the writer stops the log"]
pub struct AuditWriter {
    stop: mpsc::Sender<()>,
    is_complete: mpsc::Receiver<bool>,
}

impl Drop for AuditWriter {
    fn drop(&mut self) {
        if self.stop.send(()).is_err() || self.is_complete.recv_timeout(STOP_TIMEOUT) != Ok(true) {
            tracing::error!("cannot finish the audit log; its last records are lost");
        }
    }
}

impl AuditLog {
    /// Starts writing JSON lines to `output`, whose `flush` is called once per second while there are
    /// new ones. A failed write is retried.
    ///
    /// # Errors
    ///
    /// Fails if the first record cannot be written, or the thread cannot start.
    pub fn start(
        output: impl io::Write + Send + 'static,
        options: AuditOptions,
    ) -> io::Result<(Self, AuditWriter)> {
        let is_stop = |line: &Vec<u8>| {
            serde_json::from_slice::<serde_json::Value>(line).is_ok_and(|it| it["event"] == "Stop")
        };
        let was_stopped = options.last_line.as_ref().is_none_or(is_stop);
        let (queue, lost, failures) = Default::default();
        let log = Self(Arc::new(Shared { options, queue, lost, failures }));
        if !was_stopped {
            tracing::warn!("the audit log was not stopped cleanly; its last records may be lost");
            log.record("Lost", |line| line.text("reason", "unclean shutdown"));
        }
        log.record("Start", |_| {});
        let mut writer = Writer {
            log: log.clone(),
            output: Box::new(output),
            batch: Vec::new(),
            synced_at: Instant::now(),
            is_dirty: false,
        };
        // Unless this record is durable, the next start cannot detect a crash.
        writer.write(true)?;
        let ((stop, stopping), (complete, is_complete)) = (mpsc::channel(), mpsc::channel());
        thread::Builder::new()
            .name("kontiki-audit".to_owned())
            .spawn(move || complete.send(writer.run(&stopping).is_ok()))?;
        Ok((log, AuditWriter { stop, is_complete }))
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.0.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn limit_queue(&self, bytes_max: usize) {
        self.queue().bytes_max = Some(bytes_max);
    }

    /// Adds a record, or counts it as lost.
    pub(crate) fn record(&self, event: &str, fields: impl FnOnce(&mut Line<'_>)) {
        let mut queue = self.queue();
        if queue.lines.len() < queue.bytes_max.unwrap_or(QUEUE_BYTES_MAX) {
            return Line::write(&mut queue.lines, &self.0.options.member, event, fields);
        }
        queue.lost += 1;
        let lost = self.0.lost.fetch_add(1, Ordering::Relaxed) + 1;
        if is_due(&mut queue.next_warning) {
            tracing::error!(lost, "the audit log is not writable or too slow; dropping records");
        }
    }

    pub(crate) fn read_prefixes(&self) -> &[Bytes] {
        &self.0.options.read_prefixes
    }

    /// Returns the numbers of lost records and of failed writes.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.0.lost.load(Ordering::Relaxed), self.0.failures.load(Ordering::Relaxed))
    }
}

fn is_due(next_warning: &mut Option<Instant>) -> bool {
    let now = Instant::now();
    let is_due = next_warning.is_none_or(|at| at <= now);
    if is_due {
        *next_warning = Some(now + WARNING_INTERVAL);
    }
    is_due
}

struct Writer {
    log: AuditLog,
    output: Box<dyn io::Write + Send>,
    /// The lines that the output has not accepted yet.
    batch: Vec<u8>,
    synced_at: Instant,
    is_dirty: bool,
}

impl Writer {
    fn run(&mut self, stopping: &mpsc::Receiver<()>) -> io::Result<()> {
        let (mut interval, mut next_warning) = (WRITE_INTERVAL, None);
        while stopping.recv_timeout(interval) == Err(mpsc::RecvTimeoutError::Timeout) {
            interval = WRITE_INTERVAL;
            if let Err(error) = self.write(SYNC_INTERVAL <= self.synced_at.elapsed()) {
                interval = SYNC_INTERVAL;
                self.log.0.failures.fetch_add(1, Ordering::Relaxed);
                if is_due(&mut next_warning) {
                    tracing::error!(%error, "cannot write the audit log; retrying");
                }
            }
        }
        self.write(true)?;
        self.log.record("Stop", |_| {});
        self.write(true)
    }

    fn write(&mut self, should_sync: bool) -> io::Result<()> {
        self.write_batch()?;
        let mut queue = self.log.queue();
        mem::swap(&mut queue.lines, &mut self.batch);
        let lost = mem::take(&mut queue.lost);
        drop(queue);
        if 0 < lost {
            Line::write(&mut self.batch, &self.log.0.options.member, "Lost", |line| {
                line.text("reason", "queue full");
                line.number("records", lost);
            });
        }
        self.write_batch()?;
        if should_sync && mem::take(&mut self.is_dirty) {
            self.synced_at = Instant::now();
            self.output.flush().inspect_err(|_| {
                self.log.record("Lost", |line| line.text("reason", "sync failed"));
            })?;
        }
        Ok(())
    }

    fn write_batch(&mut self) -> io::Result<()> {
        while !self.batch.is_empty() {
            match self.output.write(&self.batch)? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => drop(self.batch.drain(..written)),
            }
            self.is_dirty = true;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// Accepts bytes up to a capacity.
    #[derive(Clone)]
    struct Output(Arc<Mutex<(Vec<u8>, usize)>>);

    impl io::Write for Output {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let (written, capacity) = &mut *self.0.lock().unwrap();
            written.write(&bytes[..bytes.len().min(*capacity - written.len())])
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn every_record_is_written_or_reported_as_lost() {
        let output = Output(Arc::new(Mutex::new((Vec::new(), 200))));
        let (log, writer) = AuditLog::start(output.clone(), AuditOptions::default()).unwrap();
        let padding = format!("\"{}\"", "x".repeat(1 << 20));
        (0..40).for_each(|_| log.record("Put", |line| line.number("padding", &padding)));
        output.0.lock().unwrap().1 = usize::MAX;
        drop(writer);
        let text = String::from_utf8(output.0.lock().unwrap().0.clone()).unwrap();
        let records: Vec<Value> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let lost: u64 = records.iter().filter_map(|it| it["records"].as_u64()).sum();
        assert!(0 < lost && lost == log.counts().0);
        assert_eq!(records.iter().filter(|it| it["event"] == "Put").count() as u64, 40 - lost);
        assert_eq!(records.last().unwrap()["event"], "Stop");
    }
}
