//! Tests of which commands are applied inline or on the apply thread, and of their order.

use std::{io, ops::RangeInclusive, thread};

use kontiki_raft::{Bytes, Entry, EntryId, Index, NodeId, StoreId};
use tokio::sync::mpsc::unbounded_channel;

use super::*;
use crate::{
    Command, LogFailure, LogReader,
    clock::MonotonicClock,
    node_logic::{ApplierParts, Position, status::NodeIdentity},
};

/// Records each applied command, and whether it ran on the apply thread.
#[derive(Clone, Debug, Default)]
struct RecordingMachine(Arc<Mutex<Vec<(Bytes, bool)>>>);

impl StateMachine for RecordingMachine {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) {
        let is_thread = thread::current().name() == Some(PART);
        self.0.lock().unwrap().push((command.data.clone(), is_thread));
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }

    fn is_brief(&self, command: &Bytes) -> bool {
        command.starts_with(b"brief")
    }
}

#[derive(Debug)]
struct NoLog;

impl LogReader for NoLog {
    fn read(&self, _: RangeInclusive<Index>, _: usize) -> Result<Vec<Entry>, LogFailure> {
        Err("there is no log".into())
    }
}

/// Submits these jobs in order before the apply thread starts, and returns the applied commands.
fn apply(jobs: &[&[&'static str]]) -> Vec<(Bytes, bool)> {
    let recording = RecordingMachine::default();
    let position = Position { applied: EntryId::ZERO, membership: None, has_state: true };
    let (log, sessions, snapshots) = (Arc::new(NoLog), None, None);
    let parts = ApplierParts { machine: recording.clone(), position, log, sessions, snapshots };
    let (events, mut told) = unbounded_channel();
    let (port, thread) = apply_thread(ApplyWorker {
        identity: NodeIdentity { cluster: 1, id: NodeId(1), store: StoreId(1) },
        applier: Applier::new(parts),
        space: Arc::new(Space::new(events.clone())),
        events,
        writer: None,
        retry_at: None,
        clock: Arc::new(MonotonicClock::new()),
        inline_limit: InlineLimit::default(),
    });
    let mut index = 0;
    for commands in jobs {
        let entry = |command: &&'static str| {
            index += 1;
            let payload = Payload::Command(Bytes::from_static(command.as_bytes()));
            Entry::new(EntryId::new(index, 1), payload)
        };
        let what = Apply::Entries(commands.iter().map(entry).collect());
        port.submit(ApplyJob::Apply { what, waiters: Vec::new() });
    }
    drop(port);
    let thread = thread::Builder::new().name(PART.to_owned()).spawn(|| thread.run());
    thread.unwrap().join().unwrap();
    let mut applied = Index(0);
    while let Ok(event) = told.try_recv() {
        let WorkerEvent::Apply(ApplyEvent::Applied { upto, .. }, _) = event else { continue };
        assert!(applied < upto);
        applied = upto;
    }
    assert_eq!(applied, Index(index));
    std::mem::take(&mut recording.0.lock().unwrap())
}

#[test]
fn brief_commands_are_applied_inline_and_in_order() {
    let applied = apply(&[&["brief 1", "brief 2"], &["long 3"], &["brief 4"]]);
    let expected = [("brief 1", false), ("brief 2", false), ("long 3", true), ("brief 4", true)];
    assert_eq!(applied, expected.map(|(command, by)| (Bytes::from_static(command.as_bytes()), by)));
}

#[test]
fn large_jobs_and_jobs_with_a_slow_command_run_on_the_apply_thread() {
    for job in [&["brief"; inline_limit::COMMANDS_MIN + 1][..], &["brief", "long"]] {
        assert!(apply(&[job]).iter().all(|(_, is_thread)| *is_thread), "{job:?}");
    }
}
