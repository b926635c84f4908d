//! Logs slow requests with a latency breakdown.
//!
//! Most timings come from the request's [`trace`](crate::telemetry::trace). Replication timings are
//! fetched from the Raft node only for requests that are logged. Logging is rate limited, and each
//! line reports how many were suppressed before it.

use std::{
    fmt,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use kontiki::unstable::EntryTimes;
use tonic::Code;
use tracing::field;

use crate::telemetry::{
    Telemetry,
    metrics::Method,
    trace::{Notes, Subject, Wait},
};

/// The burst size of the rate limiter, in lines.
const BURST: u32 = 10;

/// The rate limiter regains one token per interval.
const INTERVAL: Duration = Duration::from_secs(1);

/// Methods that block or run long by design, and are never logged.
const LONG_RUNNING: [&str; 6] =
    ["Lock", "Campaign", "Compact", "Defragment", "MemberReplace", "MoveLeader"];

/// The thresholds and rate limiter of the slow request log.
#[derive(Debug)]
pub(crate) struct SlowLog {
    /// `--warning-unary-request-duration`: the threshold for total latency.
    request: Duration,
    /// `--warning-apply-duration`: the threshold for applying to or reading from the store.
    apply: Duration,
    limiter: Mutex<RateLimiter>,
    slow_reads: AtomicU64,
}

#[derive(Debug)]
struct RateLimiter {
    tokens: u32,
    /// The time of the last refill.
    filled_at: Instant,
    left_out: u64,
}

impl SlowLog {
    pub(crate) fn new(request: Duration, apply: Duration) -> Self {
        let limiter = RateLimiter { tokens: BURST, filled_at: Instant::now(), left_out: 0 };
        Self { request, apply, limiter: Mutex::new(limiter), slow_reads: AtomicU64::new(0) }
    }

    /// The number of reads that exceeded the apply threshold.
    pub(crate) fn slow_reads(&self) -> u64 {
        self.slow_reads.load(Ordering::Relaxed)
    }

    /// Takes a token if one is available, and returns the number of lines suppressed since the
    /// last.
    fn admit(&self, now: Instant) -> Option<u64> {
        let mut limiter = self.limiter.lock().unwrap_or_else(PoisonError::into_inner);
        let RateLimiter { tokens, filled_at, left_out } = &mut *limiter;
        let due = now.saturating_duration_since(*filled_at).as_secs() / INTERVAL.as_secs();
        if 0 < due {
            *tokens = tokens.saturating_add(due.try_into().unwrap_or(u32::MAX)).min(BURST);
            *filled_at = now;
        }
        if *tokens == 0 {
            *left_out += 1;
            return None;
        }
        *tokens -= 1;
        Some(std::mem::take(left_out))
    }
}

/// Logs a finished request if it was slow. `answered` is when its response was ready.
pub(crate) fn log_if_slow(
    telemetry: &Arc<Telemetry>,
    method: &Arc<Method>,
    [began, answered, ended]: [Instant; 3],
    code: Code,
    notes: Notes,
) {
    let took = ended - began;
    let log = &telemetry.slow_log;
    if took < log.request.min(log.apply)
        || !method.is_unary()
        || LONG_RUNNING.contains(&method.name)
    {
        return;
    }
    let is_slow_read = log.apply <= notes.work;
    log.slow_reads.fetch_add(u64::from(is_slow_read), Ordering::Relaxed);
    let entry = notes.wait.and_then(|wait| wait.entry);
    let is_slow_apply = entry.is_some_and(|entry| telemetry.applied.was_slow(entry));
    if took < log.request && !is_slow_read && !is_slow_apply {
        return;
    }
    let Some(left_out) = log.admit(ended) else { return };
    let call = SlowCall { method: Arc::clone(method), began, answered, ended, code, notes };
    // Without a runtime, the process is shutting down.
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(call.log(Arc::clone(telemetry), left_out));
    }
}

/// A slow request to be logged.
struct SlowCall {
    method: Arc<Method>,
    began: Instant,
    answered: Instant,
    ended: Instant,
    code: Code,
    notes: Notes,
}

/// The latency of each stage of a request, in chronological order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Stages {
    /// Receiving and authenticating the request, plus any unattributed time.
    request: Duration,
    /// Hashing or verifying a password.
    bcrypt: Duration,
    /// Waiting for the leader to accept and append the entry.
    queue: Duration,
    disk: Duration,
    quorum: Duration,
    state_machine: Duration,
    /// Sending the response.
    answer: Duration,
}

impl SlowCall {
    async fn log(self, telemetry: Arc<Telemetry>, left_out: u64) {
        let entry = self.notes.wait.and_then(|wait| wait.entry);
        let times = match entry {
            Some(entry) => telemetry.node.entry_times(entry).await.unwrap_or_default(),
            None => EntryTimes::default(),
        };
        let is_disk_stalled = match (entry, telemetry.node.status().await) {
            (None, Ok(status)) => status
                .oldest_write
                .is_some_and(|since| telemetry.election_timeout < status.now - since),
            _ => false,
        };
        let stages = self.stages(&times, is_disk_stalled);
        let Notes { client, user, subject, request_bytes, answer_bytes, error, .. } = &self.notes;
        let (key, range_end, lease) = match subject {
            Subject::Keys(key, end) if end.is_empty() => (Some(text(key)), None, None),
            Subject::Keys(key, end) => (Some(text(key)), Some(text(end)), None),
            Subject::Lease(id) => (None, None, Some(format!("{id:x}"))),
            Subject::Nothing => (None, None, None),
        };
        tracing::warn!(
            method = self.method.name,
            key,
            range_end,
            lease,
            request_bytes,
            answer_bytes,
            client = client.map(field::display),
            user,
            took = %ShortDuration(self.ended - self.began),
            mostly = stages.longest(),
            request = %ShortDuration(stages.request),
            bcrypt = (!stages.bcrypt.is_zero()).then(|| field::display(ShortDuration(stages.bcrypt))),
            queue = %ShortDuration(stages.queue),
            disk = %ShortDuration(stages.disk),
            quorum = %ShortDuration(stages.quorum),
            state_machine = %ShortDuration(stages.state_machine),
            answer = %ShortDuration(stages.answer),
            code = (self.code != Code::Ok).then(|| field::debug(self.code)),
            error,
            left_out = (0 < left_out).then_some(left_out),
            "slow request",
        );
    }

    /// Computes the latency breakdown. A failed wait is attributed to the disk if it is stalled,
    /// and otherwise to the quorum.
    fn stages(&self, times: &EntryTimes, is_disk_stalled: bool) -> Stages {
        let mut stages = match self.notes.wait {
            None => Stages::default(),
            Some(wait) if wait.entry.is_some() => replication(&wait, times),
            Some(wait) if is_disk_stalled => Stages { disk: wait.took(), ..Stages::default() },
            Some(wait) => Stages { quorum: wait.took(), ..Stages::default() },
        };
        stages.bcrypt = self.notes.bcrypt;
        stages.state_machine += self.notes.work;
        stages.answer = self.ended.saturating_duration_since(self.answered);
        let known = stages.all().iter().map(|(_, time)| *time).sum();
        stages.request = (self.ended - self.began).saturating_sub(known);
        stages
    }
}

/// Splits the wait for an entry into stages. Stages that finished before the wait count as zero.
fn replication(wait: &Wait, times: &EntryTimes) -> Stages {
    let Wait { began, ended, is_write, .. } = *wait;
    let mut last = began;
    let mut until = |moment: Option<Instant>| {
        let moment = moment.unwrap_or(last).clamp(last, ended);
        let took = moment - last;
        last = moment;
        took
    };
    let mut stages = Stages {
        queue: until(times.written),
        disk: until(times.persisted),
        quorum: until(times.committed),
        state_machine: until(times.applied),
        ..Stages::default()
    };
    // The remainder is leadership confirmation for a read, and response queueing for a write.
    let rest = until(Some(ended));
    if is_write {
        stages.queue += rest;
    } else {
        stages.quorum += rest;
    }
    stages
}

impl Stages {
    fn all(&self) -> [(&'static str, Duration); 7] {
        [
            ("request", self.request),
            ("bcrypt", self.bcrypt),
            ("queue", self.queue),
            ("disk", self.disk),
            ("quorum", self.quorum),
            ("state machine", self.state_machine),
            ("answer", self.answer),
        ]
    }

    fn longest(&self) -> &'static str {
        self.all().into_iter().max_by_key(|(_, time)| *time).map_or("", |(name, _)| name)
    }
}

/// Formats a key, escaping invalid UTF-8.
fn text(key: &[u8]) -> String {
    key.utf8_chunks()
        .map(|chunk| format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii()))
        .collect()
}

/// Formats a duration compactly: `1.23s`, `45.6ms`.
struct ShortDuration(Duration);

impl fmt::Display for ShortDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0.as_secs_f64();
        if 1.0 <= seconds {
            write!(f, "{seconds:.2}s")
        } else {
            write!(f, "{:.1}ms", seconds * 1e3)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn write_latency_is_attributed_to_its_stages() {
        let began = Instant::now();
        let at = |millis| Some(began + ms(millis));
        let mut times = EntryTimes::default();
        (times.written, times.persisted) = (at(10), at(310));
        (times.committed, times.applied) = (at(350), at(355));
        let entry = Some(kontiki::Index(7));
        let wait = Wait { began, ended: began + ms(356), entry, is_write: true };
        let stages = replication(&wait, &times);
        assert_eq!(stages.queue, ms(11));
        assert_eq!([stages.disk, stages.quorum, stages.state_machine], [ms(300), ms(40), ms(5)]);
        assert_eq!(stages.longest(), "disk");
    }

    /// The entry is older than the read.
    #[test]
    fn a_read_waits_for_the_quorum_or_for_the_state_machine() {
        let began = Instant::now() + ms(1_000);
        let entry = Some(kontiki::Index(7));
        let wait = Wait { began, ended: began + ms(100), entry, is_write: false };
        let mut times = EntryTimes::default();
        let before = Some(began - ms(500));
        (times.written, times.persisted, times.committed) = (before, before, before);
        times.applied = before;
        assert_eq!(replication(&wait, &times).quorum, ms(100));
        times.applied = Some(began + ms(90));
        let stages = replication(&wait, &times);
        assert_eq!([stages.state_machine, stages.quorum], [ms(90), ms(10)]);
    }

    #[test]
    fn slow_request_logging_is_rate_limited() {
        let log = SlowLog::new(ms(300), ms(100));
        let now = Instant::now();
        let logged = (0..1_000).filter(|_| log.admit(now).is_some()).count();
        assert_eq!(logged, 10);
        assert_eq!(log.admit(now + INTERVAL + ms(1)), Some(990));
        assert_eq!(log.admit(now + INTERVAL + ms(2)), None);
        let later = now + 100 * INTERVAL;
        assert_eq!((0..20).filter(|_| log.admit(later).is_some()).count(), 10);
    }

    #[test]
    fn invalid_utf8_in_keys_is_escaped_and_durations_are_abbreviated() {
        assert_eq!(text("/a/é".as_bytes()), "/a/é");
        assert_eq!(text(b"a\xff\x00b"), "a\\xff\0b");
        assert_eq!(ShortDuration(ms(1_234)).to_string(), "1.23s");
        assert_eq!(ShortDuration(Duration::from_micros(45_600)).to_string(), "45.6ms");
    }
}
