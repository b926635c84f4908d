//! Runs the library's applier on redb and a simulated disk, through power losses and full disks.
//!
//! The log is a list in memory. Its entries belong to a client session, and some are retries.

use std::{io, ops::RangeInclusive, sync::Arc, task::Poll};

use fastrand::Rng;
use kontiki::{
    Context, Entry, EntryId, Index, LogFailure, LogReader, NodeId, SnapshotWriter as _,
    StateMachine as _,
    db::{DatabaseError, Never, Persistent, Protocol, Transactional, TypedMachine as _},
    protocol::Payload,
    session::{SessionCommand, SessionId},
    unstable::{
        Applier, ApplierParts, ApplyEvent, ApplyJob, Reply, RequestId, SessionCodec, Sessions,
        recover,
    },
};
use kontiki_disk::sim::{Fault, SimDisk};
use kontiki_raft::Apply;
use kontiki_redb::{
    Abort, Options, Redb,
    redb::{ReadTransaction, ReadableTable as _, TableDefinition, WriteTransaction},
};

const ENTRIES: u64 = 40;
const EVENTS: TableDefinition<'_, u64, u64> = TableDefinition::new("events");

/// Appends a command's tag to the feed, and then rejects it if it is odd.
struct Events;

impl Protocol for Events {
    type Command = u64;
    type Response = u64;
    type Query = Never;
    type Answer = Never;
}

impl Transactional<Redb> for Events {
    fn migrate(tx: &WriteTransaction, _: u32) -> Result<(), Abort> {
        Ok(tx.open_table(EVENTS).map(drop)?)
    }

    fn apply(tx: &WriteTransaction, tag: u64, _: &Context) -> Result<u64, Abort<u64>> {
        let mut events = tx.open_table(EVENTS)?;
        let number = events.last()?.map_or(0, |it| it.0.value()) + 1;
        events.insert(number, tag)?;
        if tag.is_multiple_of(2) { Ok(number) } else { Err(Abort::Reject(0)) }
    }

    fn query(_: &ReadTransaction, query: &Never, _: u32) -> Result<Poll<Never>, Abort> {
        match *query {}
    }
}

type Machine = Persistent<Events, Redb>;

#[derive(Debug, Default)]
struct Log {
    entries: Vec<Entry>,
    /// The response to each entry, and the number of events after it.
    expected: Vec<(Option<u64>, usize)>,
    events: Vec<u64>,
}

impl Log {
    fn generate(rng: &mut Rng) -> Self {
        let mut log = Self::default();
        let mut commands: Vec<(u64, u64)> = Vec::new();
        log.push(&SessionCommand::Open, None);
        for _ in 1..ENTRIES {
            let is_retry = !commands.is_empty() && rng.u8(..4) == 0;
            let at = if is_retry { rng.usize(..commands.len()) } else { commands.len() };
            if !is_retry {
                let tag = rng.u64(..1_000);
                log.events.extend(tag.is_multiple_of(2).then_some(tag));
                commands
                    .push((tag, if tag.is_multiple_of(2) { log.events.len() as u64 } else { 0 }));
            }
            let (tag, response) = commands[at];
            let command = SessionCommand::Command {
                session: SessionId(1),
                sequence: at as u64 + 1,
                lowest_unanswered: 1,
                command: Machine::encode_command(&tag).unwrap().0,
            };
            log.push(&command, Some(response));
        }
        log
    }

    fn push(&mut self, command: &SessionCommand, response: Option<u64>) {
        let id = EntryId::new(self.entries.len() as u64 + 1, 1);
        self.entries.push(Entry::new(id, Payload::Session(command.encode())));
        self.expected.push((response, self.events.len()));
    }

    fn assert_holds(&self, machine: &Machine, applied: usize) {
        let Some(&(_, count)) = self.expected[..applied].last() else { return };
        let table = machine.view().unwrap().open_table(EVENTS).unwrap();
        let found: Vec<u64> = table.iter().unwrap().map(|it| it.unwrap().1.value()).collect();
        assert_eq!(found, self.events[..count], "after entry {applied}");
    }
}

impl LogReader for Log {
    fn read(&self, _: RangeInclusive<Index>, _: usize) -> Result<Vec<Entry>, LogFailure> {
        unreachable!("the test passes the entries")
    }
}

fn position(index: Index) -> usize {
    index.get().try_into().unwrap()
}

fn open(disk: &SimDisk) -> Result<Machine, DatabaseError> {
    let mut options = Options::default();
    options.disk = Some(Arc::new(disk.clone()));
    options.cache_bytes = 16 << 10; // so that unsynced pages reach the disk
    Ok(Persistent::new(Events, Redb::open_with("/db/events", &[&EVENTS], options)?)?
        .with_manual_sync())
}

fn start(mut machine: Machine) -> io::Result<Applier<Machine>> {
    let mut sessions = Sessions::new(SessionCodec::new());
    let mut recovered = kontiki::Recovered::default();
    let start = recover(NodeId(1), &mut recovered, &mut machine, Some(&mut sessions), None);
    let position = start.map_err(io::Error::other)?.position;
    let log = Arc::new(Log::default());
    Ok(Applier::new(ApplierParts {
        machine,
        position,
        log,
        sessions: Some(sessions),
        snapshots: None,
    }))
}

/// Applies the entries up to `end` as one batch, and checks their responses.
fn apply(applier: &mut Applier<Machine>, log: &Log, end: usize) -> io::Result<()> {
    let entries = log.entries[position(applier.position().applied.index)..end].to_vec();
    let waiters = entries.iter().map(|it| (it.id.index, RequestId(it.id.index.get()))).collect();
    let mut events = Vec::new();
    applier.step(ApplyJob::Apply { what: Apply::Entries(entries), waiters }, &mut events);
    applier.flush(&mut events);
    for event in events {
        match event {
            ApplyEvent::Failed(fault) => {
                let error = DatabaseError::of(&fault).unwrap();
                let kind =
                    matches!(error, DatabaseError::Full(_)).then_some(io::ErrorKind::StorageFull);
                return Err(io::Error::new(kind.unwrap_or(io::ErrorKind::Other), fault));
            }
            ApplyEvent::Applied { responses, .. } => {
                for (_, at, reply) in responses {
                    let Reply::Response(response) = reply else { continue };
                    assert_eq!(
                        response.into_inner(),
                        log.expected[position(at.index) - 1].0,
                        "{at}"
                    );
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// The snapshot of a node that has applied `end` entries.
fn snapshot(log: &Log, end: usize) -> Vec<u8> {
    let mut applier = start(open(&SimDisk::new()).unwrap()).unwrap();
    apply(&mut applier, log, end).unwrap();
    let mut bytes = Vec::new();
    applier.machine_mut().snapshot().unwrap().write_to(&mut bytes).unwrap();
    bytes
}

/// Runs one process until it fails, or has applied the log. Raises `durable` as it is reported.
fn run(disk: &SimDisk, log: &Log, rng: &mut Rng, durable: &mut usize) -> io::Result<()> {
    let mut machine = open(disk)?;
    let mut applied = position(machine.durable_applied().unwrap());
    assert!(*durable <= applied, "entries up to {durable} were durable, but only {applied} remain");
    log.assert_holds(&machine, applied);
    if applied < log.entries.len() && rng.u8(..6) == 0 {
        applied = rng.usize(applied + 1..=log.entries.len());
        machine.restore(log.entries[applied - 1].id, &mut &snapshot(log, applied)[..])?;
    }
    *durable = applied;
    let mut applier = start(machine)?;
    while applied < log.entries.len() {
        applied = log.entries.len().min(applied + rng.usize(1..8));
        apply(&mut applier, log, applied)?;
        if rng.u8(..3) == 0 {
            applier.machine().sync()?;
        }
        *durable = position(applier.machine().durable_applied().unwrap());
    }
    Ok(())
}

#[test]
fn power_losses_lose_and_duplicate_no_command() {
    let seeds = if std::env::var_os("KONTIKI_SLOW_TESTS").is_some() { 1_000 } else { 25 };
    let mut interrupted = 0;
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut rng = Rng::with_seed(seed);
        let log = Log::generate(&mut rng);
        let disk = SimDisk::with_seed(seed);
        let mut durable = 0;
        for _ in 0..4 {
            disk.halt_after(disk.ops() + rng.u64(..120));
            let result = run(&disk, &log, &mut rng, &mut durable);
            assert!(result.is_ok() || disk.is_halted(), "{result:?}");
            interrupted += u64::from(result.is_err());
            disk.crash(rng.u64(..));
        }
        run(&disk, &log, &mut rng, &mut durable).unwrap();
        log.assert_holds(&open(&disk).unwrap(), log.entries.len());
    }
    assert!(2 * seeds <= interrupted, "only {interrupted} runs were interrupted");
}

#[test]
fn a_full_disk_is_reported_and_loses_nothing() {
    let mut rng = Rng::with_seed(1);
    let log = Log::generate(&mut rng);
    let disk = SimDisk::new();
    let mut applier = start(open(&disk).unwrap()).unwrap();
    apply(&mut applier, &log, 10).unwrap();
    applier.machine().sync().unwrap();
    assert!(!applier.is_storage_full());

    let capacity = disk.capacity();
    disk.set_capacity(disk.used());
    assert!(applier.is_storage_full());
    let restored = applier.machine_mut().restore(log.entries[29].id, &mut &snapshot(&log, 30)[..]);
    assert_eq!(restored.unwrap_err().kind(), io::ErrorKind::StorageFull);
    log.assert_holds(applier.machine(), 10);

    // The file has unused pages, so only this makes the next writes fail.
    (1..1_000).for_each(|op| disk.fail_at(disk.ops() + op, Fault::NoSpace));
    applier.machine().sync().unwrap_err();
    let applied = apply(&mut applier, &log, 40);
    assert_eq!(applied.unwrap_err().kind(), io::ErrorKind::StorageFull);
    drop(applier);
    disk.crash(1);
    disk.set_capacity(capacity);
    run(&disk, &log, &mut rng, &mut 10).unwrap();
    log.assert_holds(&open(&disk).unwrap(), log.entries.len());
}
