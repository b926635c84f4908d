//! A slow request says in one log line where its time has gone.
//!
//! What it is made of is known already when the call ends ([`trace`](crate::telemetry::trace)), but for the stages
//! of replication: those are asked of the node then, and only for a call that is told of. When very many
//! are slow a few are told of, and the next line says how many were not.

use std::{
    fmt,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use kontiki::EntryTimes;
use tonic::Code;

use crate::telemetry::{
    Telemetry,
    metrics::Method,
    trace::{Notes, Subject, Wait},
};

/// So many lines may come at once …
const BURST: u32 = 10;

/// … and after them one in so much time.
const INTERVAL: Duration = Duration::from_secs(1);

/// Calls that last for as long as others make them wait, or as there is work to do.
const PATIENT: [&str; 6] =
    ["Lock", "Campaign", "Compact", "Defragment", "MemberReplace", "MoveLeader"];

/// When a call is slow, and which of them are told of.
#[derive(Debug)]
pub(crate) struct SlowLog {
    /// `--warning-unary-request-duration`: for all of it.
    request: Duration,
    /// `--warning-apply-duration`: for the state machine, or for reading it.
    apply: Duration,
    lines: Mutex<Lines>,
    slow_reads: AtomicU64,
}

#[derive(Debug)]
struct Lines {
    left: u32,
    /// When the last one was given back.
    filled_at: Instant,
    left_out: u64,
}

impl SlowLog {
    pub(crate) fn new(request: Duration, apply: Duration) -> Self {
        let lines = Lines { left: BURST, filled_at: Instant::now(), left_out: 0 };
        Self { request, apply, lines: Mutex::new(lines), slow_reads: AtomicU64::new(0) }
    }

    /// Reads that took longer than the state machine may take.
    pub(crate) fn slow_reads(&self) -> u64 {
        self.slow_reads.load(Ordering::Relaxed)
    }

    /// Whether there may be a line now; if so, how many calls before had none.
    fn admit(&self, now: Instant) -> Option<u64> {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        let Lines { left, filled_at, left_out } = &mut *lines;
        let due = now.saturating_duration_since(*filled_at).as_secs() / INTERVAL.as_secs();
        if 0 < due {
            *left = left.saturating_add(due.try_into().unwrap_or(u32::MAX)).min(BURST);
            *filled_at = now;
        }
        if *left == 0 {
            *left_out += 1;
            return None;
        }
        *left -= 1;
        Some(std::mem::take(left_out))
    }
}

/// Looks at a call that has ended, and tells of it if it was slow. `answered` is when its answer was
/// there.
pub(crate) fn look(
    telemetry: &Arc<Telemetry>,
    method: &Arc<Method>,
    [began, answered, ended]: [Instant; 3],
    code: Code,
    notes: Notes,
) {
    let took = ended - began;
    let log = &telemetry.slow_log;
    if took < log.request.min(log.apply) || !method.is_unary() || PATIENT.contains(&method.name) {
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
    // Without a runtime the process is about to end.
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(call.tell(Arc::clone(telemetry), left_out));
    }
}

/// A call that was slow.
struct SlowCall {
    method: Arc<Method>,
    began: Instant,
    answered: Instant,
    ended: Instant,
    code: Code,
    notes: Notes,
}

/// Where the time of a call can go, in the order in which it does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Stages {
    /// Until all of the request was there, and it was known who calls.
    request: Duration,
    /// Until the leader took it, and wrote it to its log.
    queue: Duration,
    disk: Duration,
    quorum: Duration,
    state_machine: Duration,
    /// Until the client had taken all of the answer.
    answer: Duration,
}

impl SlowCall {
    async fn tell(self, telemetry: Arc<Telemetry>, left_out: u64) {
        let entry = self.notes.wait.and_then(|wait| wait.entry);
        let times = match entry {
            Some(entry) => telemetry.node.entry_times(entry).await.unwrap_or_default(),
            None => EntryTimes::default(),
        };
        let is_disk_late = match (entry, telemetry.node.status().await) {
            (None, Ok(status)) => status
                .oldest_write
                .is_some_and(|since| telemetry.election_timeout < status.now - since),
            _ => false,
        };
        let stages = self.stages(&times, is_disk_late);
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
            client = client.map(tracing::field::display),
            user,
            took = %Short(self.ended - self.began),
            mostly = stages.longest(),
            request = %Short(stages.request),
            queue = %Short(stages.queue),
            disk = %Short(stages.disk),
            quorum = %Short(stages.quorum),
            state_machine = %Short(stages.state_machine),
            answer = %Short(stages.answer),
            code = (self.code != Code::Ok).then(|| tracing::field::debug(self.code)),
            error,
            left_out = (0 < left_out).then_some(left_out),
            "slow request",
        );
    }

    /// Where the time has gone. Of a wait that came to nothing only the disk is known to be late.
    fn stages(&self, times: &EntryTimes, is_disk_late: bool) -> Stages {
        let mut stages = match self.notes.wait {
            None => Stages::default(),
            Some(wait) if wait.entry.is_some() => replication(&wait, times),
            Some(wait) if is_disk_late => Stages { disk: wait.took(), ..Stages::default() },
            Some(wait) => Stages { quorum: wait.took(), ..Stages::default() },
        };
        stages.state_machine += self.notes.work;
        stages.answer = self.ended.saturating_duration_since(self.answered);
        let known = stages.all().iter().map(|(_, time)| *time).sum();
        stages.request = (self.ended - self.began).saturating_sub(known);
        stages
    }
}

/// How a wait for an entry was spent. What had happened before it began has taken none of it.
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
    // A read waits for a quorum to say that its leader leads; a write for its turn to be answered.
    let rest = until(Some(ended));
    if is_write {
        stages.queue += rest;
    } else {
        stages.quorum += rest;
    }
    stages
}

impl Stages {
    fn all(&self) -> [(&'static str, Duration); 6] {
        [
            ("request", self.request),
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

/// A key as text. Bytes that are none are escaped.
fn text(key: &[u8]) -> String {
    key.utf8_chunks()
        .map(|chunk| format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii()))
        .collect()
}

/// A time that is read at a glance: `1.23s`, `45.6ms`.
struct Short(Duration);

impl fmt::Display for Short {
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
    fn the_time_of_a_write_goes_to_its_stages() {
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
    fn when_many_are_slow_a_few_are_told_of() {
        let log = SlowLog::new(ms(300), ms(100));
        let now = Instant::now();
        let told = (0..1_000).filter(|_| log.admit(now).is_some()).count();
        assert_eq!(told, 10);
        assert_eq!(log.admit(now + INTERVAL + ms(1)), Some(990));
        assert_eq!(log.admit(now + INTERVAL + ms(2)), None);
        let later = now + 100 * INTERVAL;
        assert_eq!((0..20).filter(|_| log.admit(later).is_some()).count(), 10);
    }

    #[test]
    fn a_key_is_text_as_far_as_it_is() {
        assert_eq!(text("/a/é".as_bytes()), "/a/é");
        assert_eq!(text(b"a\xff\x00b"), "a\\xff\0b");
        assert_eq!(Short(ms(1_234)).to_string(), "1.23s");
        assert_eq!(Short(Duration::from_micros(45_600)).to_string(), "45.6ms");
    }
}
