//! Per-request tracing: the subject, latency and wait times of each client RPC.
//!
//! A [`Trace`] lasts from the request headers to the last byte of the response. Handlers annotate
//! the task-local trace through this module's functions, which record nothing if there is none. A
//! finished trace is counted and passed to the [`slow_log`].

use std::{
    cell::RefCell,
    mem,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use http_body::Frame;
use kontiki::Index;
use tonic::{Code, Status};

use crate::telemetry::{Telemetry, metrics::Method, slow_log};

/// A cancellation this close to the deadline counts as a timeout.
const DEADLINE_SLACK: Duration = Duration::from_millis(50);

/// The largest request buffer that a trace keeps alive by referencing its key.
const RETAINED_BYTES_MAX: usize = 4 << 10;

/// Keys from larger requests are copied and truncated to this length.
const KEY_BYTES_MAX: usize = 512;

tokio::task_local! {
    static CURRENT: RefCell<Slot>;
}

/// The task-local state of a request.
struct Slot {
    client: SocketAddr,
    /// Boxed, because the slot is swapped in and out on every poll.
    trace: Option<Box<Trace>>,
}

/// The trace of an in-flight request.
pub(crate) struct Trace {
    telemetry: Arc<Telemetry>,
    method: Arc<Method>,
    began: Instant,
    deadline: Option<Instant>,
    /// The completion time and status code.
    answered: Option<(Instant, Code)>,
    notes: Notes,
}

/// The attributes recorded for a request.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    pub(crate) client: Option<SocketAddr>,
    pub(crate) user: Option<String>,
    pub(crate) subject: Subject,
    pub(crate) request_bytes: usize,
    pub(crate) answer_bytes: usize,
    /// The longest wait for a proposal or read barrier.
    pub(crate) wait: Option<Wait>,
    /// Time spent in blocking work, such as store reads.
    pub(crate) work: Duration,
    /// Time spent hashing or verifying a password, including the wait for a CPU.
    pub(crate) bcrypt: Duration,
    pub(crate) error: Option<String>,
    /// The start and kind of the current wait. Remains set if the client cancels.
    pub(crate) current_wait: Option<(Instant, WaitKind)>,
}

/// The operation that a request is waiting for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WaitKind {
    Write,
    Read,
    Work,
    Bcrypt,
}

/// The keys or lease that a request accesses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Subject {
    #[default]
    Nothing,
    /// A key and a range end.
    Keys(Bytes, Bytes),
    Lease(i64),
}

/// One wait for a proposal or read barrier.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wait {
    pub(crate) began: Instant,
    pub(crate) ended: Instant,
    /// The awaited log index, if the wait succeeded.
    pub(crate) entry: Option<Index>,
    /// Whether this is a proposal rather than a read barrier.
    pub(crate) is_write: bool,
}

/// Runs a request with a task-local slot for its trace.
pub(crate) fn follow<T>(
    client: SocketAddr,
    call: impl Future<Output = T>,
) -> impl Future<Output = T> {
    CURRENT.scope(RefCell::new(Slot { client, trace: None }), call)
}

/// The address of the current request's client.
pub(crate) fn client() -> Option<SocketAddr> {
    CURRENT.try_with(|slot| slot.borrow().client).ok()
}

/// Takes the current trace, if any, so that the response body can finish it.
pub(crate) fn take() -> Option<Box<Trace>> {
    CURRENT.try_with(|slot| slot.borrow_mut().trace.take()).ok().flatten()
}

/// Starts a trace for the method at `path`, with the client's `timeout`.
pub(crate) fn begin(telemetry: &Arc<Telemetry>, path: &str, timeout: Option<Duration>) {
    let Some(method) = telemetry.meters.methods.get(path) else { return };
    method.started();
    let began = Instant::now();
    let begin = |slot: &RefCell<Slot>| {
        let slot = &mut *slot.borrow_mut();
        slot.trace = Some(Box::new(Trace {
            telemetry: Arc::clone(telemetry),
            method,
            began,
            deadline: timeout.and_then(|timeout| began.checked_add(timeout)),
            answered: None,
            notes: Notes { client: Some(slot.client), ..Notes::default() },
        }));
    };
    CURRENT.try_with(begin).unwrap_or_default();
}

fn note(note: impl FnOnce(&mut Trace)) {
    let note = |slot: &RefCell<Slot>| slot.borrow_mut().trace.as_deref_mut().map_or((), note);
    CURRENT.try_with(note).unwrap_or_default();
}

/// Records the subject and size of the request.
pub(crate) fn received(subject: Subject, bytes: usize) {
    note(|trace| {
        trace.method.received(bytes);
        trace.notes.request_bytes = bytes;
        trace.notes.subject = match subject {
            // Copy the keys so that the large request buffer can be freed.
            Subject::Keys(key, end) if RETAINED_BYTES_MAX < bytes => {
                let kept =
                    |key: &[u8]| Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]);
                Subject::Keys(kept(&key), kept(&end))
            }
            subject => subject,
        };
    });
}

/// Records the authenticated user.
pub(crate) fn user(name: String) {
    note(|trace| trace.notes.user = Some(name));
}

/// Records that the response is ready to be sent.
pub(crate) fn answered() {
    note(|trace| {
        trace.method.sent(1);
        trace.end(Code::Ok);
    });
}

/// Records that the request was rejected or failed.
pub(crate) fn failed(status: &Status) {
    note(|trace| {
        trace.notes.error = Some(status.message().to_owned());
        trace.end(status.code());
    });
}

/// Awaits a proposal (`is_write`) or read barrier, and returns its result and duration. `entry`
/// extracts the log index from the result.
pub(crate) async fn waiting<T, E>(
    is_write: bool,
    wait: impl Future<Output = Result<T, E>>,
    entry: impl FnOnce(&T) -> Index,
) -> (Result<T, E>, Duration) {
    let began = begin_wait(if is_write { WaitKind::Write } else { WaitKind::Read });
    let outcome = wait.await;
    let ended = Instant::now();
    let entry = outcome.as_ref().ok().map(entry);
    let wait = Wait { began, ended, entry, is_write };
    note(|trace| trace.notes.add_wait(wait));
    (outcome, wait.took())
}

/// Awaits blocking work and records its duration.
pub(crate) async fn working<T>(work: impl Future<Output = T>) -> T {
    let began = begin_wait(WaitKind::Work);
    let done = work.await;
    note(|trace| {
        trace.notes.work += began.elapsed();
        trace.notes.current_wait = None;
    });
    done
}

/// Awaits the hashing or verification of a password and records its duration.
pub(crate) async fn hashing<T>(work: impl Future<Output = T>) -> T {
    let began = begin_wait(WaitKind::Bcrypt);
    let done = work.await;
    note(|trace| {
        trace.notes.bcrypt += began.elapsed();
        trace.notes.current_wait = None;
    });
    done
}

fn begin_wait(kind: WaitKind) -> Instant {
    let began = Instant::now();
    note(|trace| trace.notes.current_wait = Some((began, kind)));
    began
}

impl Notes {
    fn add_wait(&mut self, wait: Wait) {
        self.current_wait = None;
        if self.wait.is_none_or(|longest| longest.took() <= wait.took()) {
            self.wait = Some(wait);
        }
    }

    /// The longest wait for a proposal or read barrier, including a wait that has not ended.
    fn longest_wait(&self, now: Instant) -> Duration {
        let current = self.current_wait.map(|(began, _)| now.saturating_duration_since(began));
        current.max(self.wait.map(|wait| wait.took())).unwrap_or_default()
    }

    /// Accounts for a wait that was interrupted by cancellation.
    fn cancel_wait(&mut self, ended: Instant) {
        match self.current_wait {
            Some((began, WaitKind::Work)) => self.work += ended - began,
            Some((began, WaitKind::Bcrypt)) => self.bcrypt += ended - began,
            Some((began, kind)) => {
                let is_write = matches!(kind, WaitKind::Write);
                self.add_wait(Wait { began, ended, entry: None, is_write });
            }
            None => {}
        }
    }
}

impl Wait {
    pub(crate) fn took(&self) -> Duration {
        self.ended.saturating_duration_since(self.began)
    }
}

impl Trace {
    /// Records an outgoing frame.
    pub(crate) fn sending(&mut self, frame: &Frame<Bytes>) {
        if let Some(data) = frame.data_ref() {
            self.method.sent_bytes(data.len());
            self.notes.answer_bytes += data.len();
        } else if self.answered.is_none()
            && let Some(trailers) = frame.trailers_ref()
        {
            // A stream ends with its status.
            let status = trailers.get("grpc-status").and_then(|status| status.to_str().ok());
            self.end(
                status.and_then(|code| code.parse::<i32>().ok()).map_or(Code::Unknown, Code::from),
            );
        }
    }

    fn end(&mut self, code: Code) {
        let now = Instant::now();
        self.answered = Some((now, code));
        // Latency alerts must not fire because a client holds a lock for a long time.
        let is_queued = self.method.waits_for_clients();
        let latency = if is_queued { self.notes.longest_wait(now) } else { now - self.began };
        self.method.handled(code, latency);
    }
}

impl Drop for Trace {
    /// Finishes the trace. A request without a response counts as cancelled or timed out.
    fn drop(&mut self) {
        if self.answered.is_none() {
            // The client's deadline expires slightly before the server's.
            let is_late = self.deadline.is_some_and(|at| at <= Instant::now() + DEADLINE_SLACK);
            self.end(if is_late { Code::DeadlineExceeded } else { Code::Cancelled });
        }
        let (answered, code) = self.answered.unwrap_or((self.began, Code::Unknown));
        let (began, ended) = (self.began, Instant::now());
        let mut notes = mem::take(&mut self.notes);
        notes.cancel_wait(ended);
        self.telemetry.top.note(self.method.name, &notes, (began, ended));
        slow_log::log_if_slow(&self.telemetry, &self.method, [began, answered, ended], code, notes);
    }
}
