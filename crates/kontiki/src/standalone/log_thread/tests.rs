//! Tests of write batching, ordering and failure handling in the log thread.

use std::{ops::RangeInclusive, sync::mpsc};

use kontiki_log::LogError;
use kontiki_raft::{
    AppendEntries, Body, Bytes, Config, Effects, Entry, HardState, Index, Input, LogWrite,
    Membership, Message, NodeId, Outbound, Payload, Proposal, ProposalId, RaftCore, Recovered,
    RequestVote, Round, Session, Term, Timestamp, VoteKind,
};
use tokio::sync::mpsc::unbounded_channel;

use super::*;

/// A log that counts writes and syncs. Sync number `fails_at` fails. Writes fail with a full disk
/// until `purges_needed` purges have run.
#[derive(Clone, Debug, Default)]
struct Counts {
    counts: Arc<Mutex<(usize, usize)>>,
    fails_at: Option<usize>,
    purges_needed: usize,
    /// The number of syncs before each attempt to record the end. These attempts always fail.
    ends: Arc<Mutex<Vec<usize>>>,
    /// The number of steps that remain to be erased.
    unerased: Arc<Mutex<usize>>,
}

impl Counts {
    fn get(&self) -> (usize, usize) {
        *self.counts.lock().unwrap()
    }
}

impl LogWriter for Counts {
    fn write(&mut self, batches: &[WriteBatch]) -> Result<(), LogFailure> {
        if 0 < self.purges_needed {
            let (path, source) = ("wal".into(), std::io::Error::other("no space"));
            return Err(LogError::NoSpace { path, source }.into());
        }
        self.counts.lock().unwrap().0 += batches.len();
        Ok(())
    }

    fn sync(&mut self) -> Result<(), LogFailure> {
        let mut counts = self.counts.lock().unwrap();
        counts.1 += 1;
        if Some(counts.1) == self.fails_at { Err("input/output error".into()) } else { Ok(()) }
    }

    fn purge(&mut self, upto: EntryId) -> Result<EntryId, LogFailure> {
        self.purges_needed = self.purges_needed.saturating_sub(1);
        Ok(upto)
    }

    fn record_end(&mut self) -> Result<(), LogFailure> {
        self.ends.lock().unwrap().push(self.get().1);
        Err("input/output error".into())
    }

    fn erase_purged(&mut self) -> Result<bool, LogFailure> {
        let mut unerased = self.unerased.lock().unwrap();
        let before = *unerased;
        *unerased = before.saturating_sub(1);
        Ok(0 < before)
    }
}

/// Returns a single-node leader and `count` pending writes: its no-op entry, then one command per
/// write. Its term and vote are already durable.
fn writes(count: u64) -> (RaftCore, Vec<LogWrite>) {
    let genesis = Membership::of_voters([(NodeId(1), "n1")]);
    let recovered = Recovered {
        memberships: vec![(EntryId::ZERO, genesis.into())],
        is_pristine: true,
        ..Recovered::default()
    };
    let mut core = RaftCore::new(Config::new(NodeId(1), 1), recovered, Timestamp(0)).unwrap();
    let mut writes = Vec::new();
    let mut now = Timestamp(0);
    let mut effects = Effects::default();
    let mut is_leader = false;
    for id in 0.. {
        if writes.len() == usize::try_from(count).unwrap() {
            break;
        }
        assert!(id < 100, "it does not write");
        now = core.next_deadline().unwrap_or(now).max(now);
        core.step(now, Input::Timeout);
        if is_leader {
            let command = Bytes::from_static(b"x");
            let proposal = Proposal { id: ProposalId(id), command, is_session: false };
            core.step(now, Input::Propose(vec![proposal]));
        }
        core.poll(now, &mut effects);
        match effects.write.take() {
            // The term and vote must be durable before the node becomes the leader.
            Some(write) if write.batch.entries.is_empty() => {
                core.step(now, Input::Persisted(write.ticket));
            }
            Some(write) => {
                is_leader = true;
                writes.push(write);
            }
            None => {}
        }
    }
    (core, writes)
}

fn log_runner(
    log: &(impl LogWriter + Clone),
    jobs: Receiver<LogJob>,
    events: UnboundedSender<LogEvent>,
) -> LogRunner<LogEvent> {
    let space = Arc::new(Space::new(events.clone()));
    let log = TimedLog {
        log: Box::new(log.clone()),
        syncs: Histogram::noop(),
        written_bytes: Gauge::noop(),
    };
    LogRunner::new(log, jobs, events, space, None, UPKEEP_BYTES)
}

/// Runs the log thread over `jobs` and returns its events.
fn run(log: &Counts, jobs: impl IntoIterator<Item = LogJob>) -> Vec<LogEvent> {
    let (sender, jobs_of_log) = mpsc::channel();
    jobs.into_iter().for_each(|job| sender.send(job).unwrap());
    drop(sender);
    let (events, mut received) = unbounded_channel();
    log_runner(log, jobs_of_log, events).run();
    std::iter::from_fn(|| received.try_recv().ok()).collect()
}

#[test]
fn the_end_is_recorded_at_shutdown_after_the_last_sync() {
    let log = Counts::default();
    run(&log, writes(3).1.into_iter().map(LogJob::Write));
    assert_eq!(*log.ends.lock().unwrap(), [1]);
}

#[test]
fn the_end_is_recorded_once_after_an_idle_second() {
    let log = Counts::default();
    let mut worker = LogWorker::new(log.clone());
    let at = |millis: u64| Timestamp(0) + std::time::Duration::from_millis(millis);
    let mut run = |job: Option<LogJob>, millis| {
        job.into_iter().for_each(|job| worker.add(job));
        while worker.step(&mut Vec::new()) == LogNext::Sync {}
        assert!(!worker.has_failed());
        worker.record_end_if_idle(at(millis))
    };
    let mut writes = writes(3).1.into_iter().map(LogJob::Write);
    assert_eq!(run(None, 0), None);
    assert_eq!(run(writes.next(), 0), Some(at(1000)));
    assert_eq!(run(writes.next(), 999), Some(at(1999)), "a busy log does not record its end");
    assert_eq!(run(Some(LogJob::Probe), 1500), Some(at(1999)));
    assert_eq!(run(None, 1999), None);
    assert_eq!(run(Some(LogJob::Probe), 9000), None);
    assert_eq!(run(writes.next(), 9000), Some(at(10_000)));
    assert_eq!(*log.ends.lock().unwrap(), [2]);
}

#[test]
fn purged_data_is_erased_at_shutdown() {
    let log = Counts { unerased: Arc::new(Mutex::new(3)), ..Counts::default() };
    run(&log, writes(1).1.into_iter().map(LogJob::Write));
    assert_eq!(*log.unerased.lock().unwrap(), 0);
}

#[test]
fn purged_data_is_erased_in_steps_after_an_idle_minute() {
    let log = Counts { unerased: Arc::new(Mutex::new(2)), ..Counts::default() };
    let mut worker = LogWorker::new(log.clone());
    let at = |seconds| Timestamp(0) + std::time::Duration::from_secs(seconds);
    let mut run = |job: Option<LogJob>, seconds| {
        job.into_iter().for_each(|job| worker.add(job));
        while worker.step(&mut Vec::new()) == LogNext::Sync {}
        (worker.erase_if_idle(at(seconds), ERASE_AFTER), *log.unerased.lock().unwrap())
    };
    let mut writes = writes(2).1.into_iter().map(LogJob::Write);
    assert_eq!(run(None, 0), (Some(at(60)), 2), "a crash may have left purged data");
    assert_eq!(run(writes.next(), 59), (Some(at(119)), 2));
    assert_eq!(run(Some(LogJob::Probe), 118), (Some(at(119)), 2));
    assert_eq!(run(None, 119), (Some(at(119)), 1));
    assert_eq!(run(writes.next(), 119), (Some(at(179)), 1), "a write interrupts the erasure");
    assert_eq!(run(None, 179), (Some(at(179)), 0));
    assert_eq!(run(None, 179), (None, 0));
}

#[test]
fn one_sync_covers_all_queued_writes() {
    let (mut core, writes) = writes(10);
    let log = Counts::default();
    let mut events = run(&log, writes.into_iter().map(LogJob::Write));
    assert_eq!(log.get(), (10, 1));
    assert_eq!(events.len(), 1);
    let Some(LogEvent::Persisted { ticket, last: Some(Index(10)) }) = events.pop() else {
        panic!("it did not fail")
    };
    core.step(Timestamp(0), Input::Persisted(ticket));
    assert_eq!(core.status().durable_index, Index(10), "the ticket stands for all");
}

/// Pitfall D4.
#[test]
fn a_failed_sync_stops_all_writes() {
    let (_, mut writes) = writes(3);
    let log = Counts { fails_at: Some(1), ..Counts::default() };
    let (sender, receiver) = mpsc::channel();
    let (events, mut received) = unbounded_channel();
    sender.send(LogJob::Write(writes.remove(0))).unwrap();
    log_runner(&log, receiver, events).run();
    // It has ended by itself, and nobody can ask it for more.
    assert!(matches!(received.try_recv(), Ok(LogEvent::Failed { ticket: Some(_), .. })));
    assert!(sender.send(LogJob::Write(writes.remove(0))).is_err());
    assert_eq!(log.get(), (1, 1));
}

/// Pitfall D14: a full disk is reported, and no pending write is lost.
#[test]
fn a_write_to_a_full_disk_is_retried_until_space_is_freed() {
    let (_, mut writes) = writes(3);
    let log = Counts { purges_needed: 1, ..Counts::default() };
    let upto = EntryId::new(1, 1);
    let (first, rest) = (writes.remove(0), writes);
    let (sender, jobs) = mpsc::channel();
    let (events, mut received) = unbounded_channel();
    sender.send(LogJob::Write(first)).unwrap();
    let mut runner = log_runner(&log, jobs, events);
    let thread = thread::spawn(move || runner.run());
    let full = received.blocking_recv().unwrap();
    assert!(matches!(full, LogEvent::Space { is_full: true }), "{full:?}");
    assert_eq!(log.get(), (0, 0), "nothing was written or synced");
    rest.into_iter().for_each(|write| sender.send(LogJob::Write(write)).unwrap());
    sender.send(LogJob::Purge(upto)).unwrap();
    drop(sender);
    thread.join().unwrap();
    let events: Vec<_> = std::iter::from_fn(|| received.try_recv().ok()).collect();
    assert!(
        matches!(
            events[..],
            [
                LogEvent::Purged { .. },
                LogEvent::Space { is_full: false },
                LogEvent::Persisted { .. }
            ]
        ),
        "{events:?}"
    );
    assert_eq!(log.get(), (3, 1), "one sync pays for all");
}

/// A log with space for three batches, which a purge frees.
#[derive(Debug, Default)]
struct SmallLog {
    stored: usize,
    has_voted: bool,
}

impl LogWriter for SmallLog {
    fn write(&mut self, batches: &[WriteBatch]) -> Result<(), LogFailure> {
        if 3 < self.stored + batches.len() {
            let (path, source) = ("wal".into(), std::io::Error::other("no space"));
            return Err(LogError::NoSpace { path, source }.into());
        }
        assert!(self.has_voted, "the latest vote precedes a partial write");
        self.stored += batches.len();
        Ok(())
    }

    fn write_hard_state(&mut self, _: HardState) -> Result<bool, LogFailure> {
        self.has_voted = true;
        Ok(true)
    }

    fn sync(&mut self) -> Result<(), LogFailure> {
        Ok(())
    }

    fn purge(&mut self, upto: EntryId) -> Result<EntryId, LogFailure> {
        self.stored = 0;
        Ok(upto)
    }
}

#[test]
fn a_backlog_that_exceeds_the_free_space_is_written_in_parts() {
    let (mut core, writes) = writes(10);
    let mut worker = LogWorker::new(SmallLog::default());
    writes.into_iter().for_each(|write| worker.add(LogJob::Write(write)));
    let (mut events, mut space) = (Vec::new(), Vec::new());
    for _ in 0..40 {
        worker.step(&mut events);
        for event in events.drain(..) {
            match event {
                LogEvent::Persisted { ticket, last: Some(last) } => {
                    core.step(Timestamp(0), Input::Persisted(ticket));
                    assert_eq!(core.status().durable_index, last);
                    worker.add(LogJob::Purge(EntryId::new(1, last.get())));
                }
                LogEvent::Space { is_full } => space.push(is_full),
                _ => {}
            }
        }
    }
    assert_eq!(core.status().durable_index, Index(10));
    assert_eq!(space, [true, false], "the disk counts as full until the backlog is written");
}

#[test]
fn a_purge_is_reported_after_the_write_in_its_batch() {
    let (_, mut writes) = writes(1);
    let log = Counts::default();
    let upto = EntryId::new(1, 1);
    let events = run(&log, [LogJob::Purge(upto), LogJob::Write(writes.remove(0))]);
    assert!(
        matches!(events[..], [LogEvent::Persisted { .. }, LogEvent::Purged { upto: u }] if u == upto),
        "{events:?}"
    );
}

/// A log that records its writes in order. The first `refusals` writes fail with a full disk.
#[derive(Clone, Debug, Default)]
struct Keeps {
    kept: Arc<Mutex<Vec<WriteBatch>>>,
    refusals: usize,
}

impl LogWriter for Keeps {
    fn write(&mut self, batches: &[WriteBatch]) -> Result<(), LogFailure> {
        if 0 < self.refusals {
            self.refusals -= 1;
            let (path, source) = ("wal".into(), std::io::Error::other("no space"));
            return Err(LogError::NoSpace { path, source }.into());
        }
        self.kept.lock().unwrap().extend_from_slice(batches);
        Ok(())
    }

    fn sync(&mut self) -> Result<(), LogFailure> {
        Ok(())
    }

    fn purge(&mut self, upto: EntryId) -> Result<EntryId, LogFailure> {
        Ok(upto)
    }
}

/// A follower votes in term 1, receives an entry of that term, and votes in term 2: three writes.
fn votes_and_entries() -> (RaftCore, Vec<LogWrite>) {
    let voters = [(NodeId(1), "a"), (NodeId(2), "b"), (NodeId(3), "c")];
    let recovered = Recovered {
        memberships: vec![(EntryId::ZERO, Membership::of_voters(voters).into())],
        is_pristine: true,
        ..Recovered::default()
    };
    let mut core = RaftCore::new(Config::new(NodeId(1), 1), recovered, Timestamp(0)).unwrap();
    let first = EntryId::new(1, 1);
    let vote = |term, last| {
        Body::RequestVote(RequestVote { kind: VoteKind::Vote, for_term: Term(term), last })
    };
    let append = Body::AppendEntries(AppendEntries {
        session: Session(1),
        round: Round(1),
        prev: EntryId::ZERO,
        commit: Index(0),
        held_by_all: Index(0),
        readmission: None,
        entries: vec![Entry::new(first, Payload::Blank)],
    });
    let mut writes = Vec::new();
    // The last request arrives after leader stickiness for n2 has expired.
    let late = Timestamp(10_000_000_000);
    for (now, from, term, body) in [
        (Timestamp(0), 2, 1, vote(1, EntryId::ZERO)),
        (Timestamp(0), 2, 1, append),
        (late, 3, 2, vote(2, first)),
    ] {
        let mut effects = Effects::default();
        let message = Message { term: Term(term), body };
        core.step(now, Input::Message { from: NodeId(from), message });
        core.poll(now, &mut effects);
        writes.extend(effects.write);
    }
    (core, writes)
}

/// Pitfall B8. The order is independent of batching and of retries on a full disk.
#[test]
fn votes_and_entries_are_written_in_submission_order() {
    for refusals in 0..3 {
        let (_, writes) = votes_and_entries();
        let asked: Vec<WriteBatch> = writes.iter().map(|write| write.batch.clone()).collect();
        assert_eq!(asked.len(), 3);
        assert!(asked.iter().all(|batch| batch.hard_state.is_some()), "an entry brings its term");
        let log = Keeps { refusals, ..Keeps::default() };
        let (sender, jobs) = mpsc::channel();
        let (events, mut received) = unbounded_channel();
        writes.into_iter().for_each(|write| sender.send(LogJob::Write(write)).unwrap());
        let mut runner = log_runner(&log, jobs, events);
        let thread = thread::spawn(move || runner.run());
        while !matches!(received.blocking_recv().unwrap(), LogEvent::Persisted { .. }) {}
        assert_eq!(*log.kept.lock().unwrap(), asked, "{refusals} refusals");
        drop(sender);
        thread.join().unwrap();
    }
}

/// A log without space for entries.
#[derive(Debug, Default)]
struct Full {
    /// The hard state that was written without entries.
    alone: Option<HardState>,
    /// Whether the write succeeds and only the sync reports the full disk.
    is_late: bool,
}

fn no_space() -> LogFailure {
    LogError::NoSpace { path: "wal".into(), source: std::io::Error::other("no space") }.into()
}

impl LogWriter for Full {
    fn write(&mut self, _: &[WriteBatch]) -> Result<(), LogFailure> {
        if self.is_late { Ok(()) } else { Err(no_space()) }
    }

    fn write_hard_state(&mut self, state: HardState) -> Result<bool, LogFailure> {
        self.alone = Some(state);
        Ok(true)
    }

    fn sync(&mut self) -> Result<(), LogFailure> {
        Err(no_space())
    }

    fn purge(&mut self, upto: EntryId) -> Result<EntryId, LogFailure> {
        Ok(upto)
    }
}

/// The leader may have failed, and the cluster may need this vote to elect another.
#[test]
fn a_vote_is_persisted_while_entries_wait_for_disk_space() {
    for is_late in [false, true] {
        vote_on_a_full_disk(is_late);
    }
}

fn vote_on_a_full_disk(is_late: bool) {
    let (mut core, mut writes) = votes_and_entries();
    let mut worker = LogWorker::new(Full { is_late, ..Full::default() });
    let vote = writes.pop().unwrap();
    let mut events = Vec::new();
    writes.into_iter().for_each(|write| worker.add(LogJob::Write(write)));
    if is_late {
        assert_eq!(worker.step(&mut events), LogNext::Sync);
    }
    worker.add(LogJob::Write(vote));
    assert_eq!(worker.step(&mut events), LogNext::Retry);
    let state = worker.log().alone.unwrap();
    assert_eq!((state.term, state.voted_for), (Term(2), Some(NodeId(3))));
    let Some(LogEvent::Persisted { ticket, last: None }) = events.pop() else {
        panic!("the vote is durable: {events:?}")
    };

    let now = Timestamp(10_000_000_000);
    let mut effects = Effects::default();
    core.step(now, Input::Persisted(ticket));
    core.poll(now, &mut effects);
    let is_vote = |outbound: &Outbound| {
        let Outbound::Send(envelope) = outbound else { return false };
        let body = &envelope.message.body;
        envelope.to == NodeId(3) && matches!(body, Body::RequestVoteReply(reply) if reply.granted)
    };
    assert!(effects.messages.iter().any(is_vote), "{effects:?}");
    assert_eq!(core.status().durable_index, Index(0), "the entry waits");
}

/// A log that cannot persist a corruption marker until `has_space` is set.
#[derive(Debug, Default)]
struct FullDiskLog {
    has_space: bool,
    noted: Vec<RangeInclusive<Index>>,
}

impl LogWriter for FullDiskLog {
    fn write(&mut self, _: &[WriteBatch]) -> Result<(), LogFailure> {
        Ok(())
    }

    fn sync(&mut self) -> Result<(), LogFailure> {
        Ok(())
    }

    fn note_lost(&mut self, entries: RangeInclusive<Index>) -> Result<(), LogFailure> {
        if !self.has_space {
            return Err(no_space());
        }
        self.noted.push(entries);
        Ok(())
    }

    fn purge(&mut self, upto: EntryId) -> Result<EntryId, LogFailure> {
        Ok(upto)
    }
}

/// The corruption marker is persisted once there is space, unless the log was repaired first. A
/// marker written after the repair would be stale.
#[test]
fn a_repaired_loss_writes_no_corruption_marker() {
    for is_repaired in [false, true] {
        let (_, mut writes) = writes(1);
        let mut write = writes.remove(0);
        write.batch.is_repaired = is_repaired;
        let mut worker = LogWorker::new(FullDiskLog::default());
        let mut events = Vec::new();
        let lost = Index(3)..=Index(5);
        worker.add(LogJob::Lost(lost.clone()));
        assert_eq!(worker.step(&mut events), LogNext::Wait);
        worker.add(LogJob::Write(write));
        assert_eq!(worker.step(&mut events), LogNext::Sync);
        worker.log().has_space = true;
        assert_eq!(worker.step(&mut events), LogNext::Wait);
        let expected = if is_repaired { vec![] } else { vec![lost] };
        assert_eq!(worker.log().noted, expected);
    }
}

/// A log whose first purge finds the disk full.
#[derive(Debug, Default)]
struct FullOnce {
    has_space: bool,
}

impl LogWriter for FullOnce {
    fn write(&mut self, _: &[WriteBatch]) -> Result<(), LogFailure> {
        Ok(())
    }

    fn sync(&mut self) -> Result<(), LogFailure> {
        Ok(())
    }

    fn purge(&mut self, upto: EntryId) -> Result<EntryId, LogFailure> {
        if std::mem::replace(&mut self.has_space, true) {
            return Ok(upto);
        }
        let (path, source) = ("wal".into(), std::io::Error::other("no space"));
        Err(LogError::NoSpace { path, source }.into())
    }
}

/// The core requests no further purge while the state machine waits for this one's space.
#[test]
fn a_purge_that_found_the_disk_full_is_repeated() {
    let (mut worker, mut events) = (LogWorker::new(FullOnce::default()), Vec::new());
    worker.add(LogJob::Purge(EntryId::ZERO));
    assert_eq!(worker.step(&mut events), LogNext::Retry);
    assert_eq!(worker.step(&mut events), LogNext::Wait);
    assert!(events.iter().any(|event| matches!(event, LogEvent::Purged { .. })), "{events:?}");
}

/// Declares a log to be nonblocking.
#[derive(Debug)]
struct Nonblocking(Counts);

impl LogWriter for Nonblocking {
    fn write(&mut self, batches: &[WriteBatch]) -> Result<(), LogFailure> {
        self.0.write(batches)
    }

    fn sync(&mut self) -> Result<(), LogFailure> {
        self.0.sync()
    }

    fn purge(&mut self, upto: EntryId) -> Result<EntryId, LogFailure> {
        assert!(0 < self.0.purges_needed, "unexpected purge");
        self.0.purge(upto)
    }

    fn is_nonblocking(&self) -> bool {
        true
    }
}

fn log_jobs(log: impl LogWriter) -> (LogJobs<LogEvent>, Receiver<LogRunner<LogEvent>>) {
    let ((sender, jobs), (thread, runner)) = (mpsc::channel(), mpsc::channel());
    let (events, _) = unbounded_channel();
    let space = Arc::new(Space::new(events.clone()));
    let log =
        TimedLog { log: Box::new(log), syncs: Histogram::noop(), written_bytes: Gauge::noop() };
    let log_runner = LogRunner::new(log, jobs, events, space, None, UPKEEP_BYTES);
    (LogJobs::new(log_runner, sender, thread), runner)
}

#[test]
fn only_a_nonblocking_log_runs_inline() {
    let counts = Counts::default();
    let (mut jobs, runner) = log_jobs(counts.clone());
    jobs.submit(LogJob::Write(writes(1).1.remove(0))).unwrap();
    assert_eq!((counts.get(), runner.try_recv().is_ok()), ((0, 0), true));

    let (mut jobs, runner) = log_jobs(Nonblocking(counts.clone()));
    jobs.submit(LogJob::Write(writes(1).1.remove(0))).unwrap();
    assert_eq!((counts.get(), runner.try_recv().is_ok()), ((1, 1), false));
    assert!(jobs.submit(LogJob::Purge(EntryId::ZERO)).is_err(), "the panic is reported");
}

#[test]
fn a_full_nonblocking_log_continues_on_its_thread() {
    let counts = Counts { purges_needed: 1, ..Counts::default() };
    let (mut jobs, runner) = log_jobs(Nonblocking(counts.clone()));
    jobs.submit(LogJob::Write(writes(1).1.remove(0))).unwrap();
    jobs.submit(LogJob::Purge(EntryId::ZERO)).unwrap();
    drop(jobs);
    assert_eq!(counts.get(), (0, 0));
    runner.try_recv().unwrap().run();
    assert_eq!(counts.get(), (1, 1));
}

#[test]
fn only_entries_that_a_snapshot_waits_for_may_use_the_reserve() {
    let disk = kontiki_disk::sim::SimDisk::new();
    let request = kontiki_log::IdentityRequest {
        cluster: 1,
        node: NodeId(1),
        genesis: Membership::of_voters([(NodeId(1), "n1")]),
        new_store: kontiki_raft::StoreId(1),
    };
    let options = kontiki_log::LogOptions { segment_bytes: 64 << 10, ..Default::default() };
    let opened = kontiki_log::Log::open(Arc::new(disk.clone()), "/n".as_ref(), &request, options);
    let mut worker = LogWorker::new(opened.unwrap().0);
    worker.enable_reserve(|_| false);
    disk.set_capacity(disk.used());
    let mut run = |job| {
        worker.add(job);
        let mut steps = std::iter::repeat_with(|| worker.step(&mut Vec::new()));
        steps.find(|&next| next != LogNext::Sync).unwrap()
    };

    let mut writes = writes(3).1.into_iter().map(LogJob::Write);
    assert_eq!(run(writes.next().unwrap()), LogNext::Wait, "the no-op entry is urgent");
    assert_eq!(run(writes.next().unwrap()), LogNext::Retry);
    assert_eq!(run(LogJob::Expedite(Index(2))), LogNext::Wait);
    assert_eq!(run(writes.next().unwrap()), LogNext::Retry);
}
