//! Each call of a client: what it is about, how long it takes, and where the time goes.
//!
//! A [`Trace`] begins with the head of a request and ends with the last byte of the answer. Whoever
//! serves the call notes what he knows, and when he waits, through the functions of this module: they
//! find the trace of the call that they run for, and do nothing when there is none. When it ends it is
//! counted, and [`slow_log`](crate::telemetry::slow_log) looks whether it has taken too long.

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

/// How much earlier a client may give up than its deadline is over here.
const DEADLINE_SLACK: Duration = Duration::from_millis(50);

/// A message up to this size is kept for as long as its call, if its key is.
const KEPT_BYTES_MAX: usize = 4 << 10;

/// So much is kept of a key that came in a larger one.
const KEY_BYTES_MAX: usize = 512;

tokio::task_local! {
    static CURRENT: RefCell<Slot>;
}

/// Where a call finds its trace.
struct Slot {
    client: SocketAddr,
    trace: Option<Trace>,
}

/// A call under way.
pub(crate) struct Trace {
    telemetry: Arc<Telemetry>,
    method: Arc<Method>,
    began: Instant,
    deadline: Option<Instant>,
    /// When, and how.
    answered: Option<(Instant, Code)>,
    notes: Notes,
}

/// What is known of a call.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    pub(crate) client: Option<SocketAddr>,
    pub(crate) user: Option<String>,
    pub(crate) subject: Subject,
    pub(crate) request_bytes: usize,
    pub(crate) answer_bytes: usize,
    /// The longest time that it has waited for the cluster.
    pub(crate) wait: Option<Wait>,
    /// How long it took to read the store beside the network thread, or to do what else is done there.
    pub(crate) work: Duration,
    pub(crate) error: Option<String>,
    /// It waits since then, or did when its client gave up.
    pub(crate) under_way: Option<(Instant, What)>,
}

/// What a call can wait for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum What {
    Write,
    Read,
    Work,
}

/// What a call is about.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Subject {
    #[default]
    Nothing,
    /// A key, or the keys up to this end.
    Keys(Bytes, Bytes),
    Lease(i64),
}

/// A time in which a call waited for the cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wait {
    pub(crate) began: Instant,
    pub(crate) ended: Instant,
    /// For which entry of the log, if there was an answer.
    pub(crate) entry: Option<Index>,
    /// Whether that entry is its own.
    pub(crate) is_write: bool,
}

/// Runs a call of this client, which finds its trace by that.
pub(crate) fn follow<T>(
    client: SocketAddr,
    call: impl Future<Output = T>,
) -> impl Future<Output = T> {
    CURRENT.scope(RefCell::new(Slot { client, trace: None }), call)
}

/// The trace of the call, if it has one, for whoever sends the answer.
pub(crate) fn take() -> Option<Trace> {
    CURRENT.try_with(|slot| slot.borrow_mut().trace.take()).ok().flatten()
}

/// A call of this method has come. Its client waits for so long.
pub(crate) fn begin(telemetry: &Arc<Telemetry>, path: &str, timeout: Option<Duration>) {
    let Some(method) = telemetry.meters.methods.get(path) else { return };
    method.started();
    let began = Instant::now();
    let begin = |slot: &RefCell<Slot>| {
        let slot = &mut *slot.borrow_mut();
        slot.trace = Some(Trace {
            telemetry: Arc::clone(telemetry),
            method,
            began,
            deadline: timeout.and_then(|timeout| began.checked_add(timeout)),
            answered: None,
            notes: Notes { client: Some(slot.client), ..Notes::default() },
        });
    };
    CURRENT.try_with(begin).unwrap_or_default();
}

fn note(note: impl FnOnce(&mut Trace)) {
    let note = |slot: &RefCell<Slot>| slot.borrow_mut().trace.as_mut().map_or((), note);
    CURRENT.try_with(note).unwrap_or_default();
}

/// The request is here, and is about this.
pub(crate) fn received(subject: Subject, bytes: usize) {
    note(|trace| {
        trace.method.received(bytes);
        trace.notes.request_bytes = bytes;
        trace.notes.subject = match subject {
            // Only a part of the message is wanted any more.
            Subject::Keys(key, end) if KEPT_BYTES_MAX < bytes => {
                let kept =
                    |key: &[u8]| Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]);
                Subject::Keys(kept(&key), kept(&end))
            }
            subject => subject,
        };
    });
}

/// Who calls was found out.
pub(crate) fn user(name: String) {
    note(|trace| trace.notes.user = Some(name));
}

/// The call has its answer, which is still to be sent.
pub(crate) fn answered() {
    note(|trace| {
        trace.method.sent(1);
        trace.end(Code::Ok);
    });
}

/// The call is refused, or has failed.
pub(crate) fn failed(status: &Status) {
    note(|trace| {
        trace.notes.error = Some(status.message().to_owned());
        trace.end(status.code());
    });
}

/// Waits for the cluster: to replicate and apply something, if it `is_write`, or to show that what is
/// read is current. `entry` finds the place of it in the log. Returns how long it took, too.
pub(crate) async fn waiting<T, E>(
    is_write: bool,
    wait: impl Future<Output = Result<T, E>>,
    entry: impl FnOnce(&T) -> Index,
) -> (Result<T, E>, Duration) {
    let began = begin_wait(if is_write { What::Write } else { What::Read });
    let outcome = wait.await;
    let ended = Instant::now();
    let entry = outcome.as_ref().ok().map(entry);
    let wait = Wait { began, ended, entry, is_write };
    note(|trace| trace.notes.add_wait(wait));
    (outcome, wait.took())
}

/// Waits for work that is done beside the network thread.
pub(crate) async fn working<T>(work: impl Future<Output = T>) -> T {
    let began = begin_wait(What::Work);
    let done = work.await;
    note(|trace| {
        trace.notes.work += began.elapsed();
        trace.notes.under_way = None;
    });
    done
}

fn begin_wait(what: What) -> Instant {
    let began = Instant::now();
    note(|trace| trace.notes.under_way = Some((began, what)));
    began
}

impl Notes {
    fn add_wait(&mut self, wait: Wait) {
        self.under_way = None;
        if self.wait.is_none_or(|longest| longest.took() <= wait.took()) {
            self.wait = Some(wait);
        }
    }

    /// Its client has gone.
    fn give_up(&mut self, ended: Instant) {
        match self.under_way {
            Some((began, What::Work)) => self.work += ended - began,
            Some((began, what)) => {
                let is_write = matches!(what, What::Write);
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
    /// This goes out.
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
        self.method.handled(code, now - self.began);
    }
}

impl Drop for Trace {
    /// One without an answer is counted all the same: its client has gone, or its time was over.
    fn drop(&mut self) {
        if self.answered.is_none() {
            // A client lets go a little before its time is over as it is counted here.
            let is_late = self.deadline.is_some_and(|at| at <= Instant::now() + DEADLINE_SLACK);
            self.end(if is_late { Code::DeadlineExceeded } else { Code::Cancelled });
        }
        let (answered, code) = self.answered.unwrap_or((self.began, Code::Unknown));
        let (began, ended) = (self.began, Instant::now());
        let mut notes = mem::take(&mut self.notes);
        notes.give_up(ended);
        self.telemetry.top.note(self.method.name, &notes, (began, ended));
        slow_log::look(&self.telemetry, &self.method, [began, answered, ended], code, notes);
    }
}
