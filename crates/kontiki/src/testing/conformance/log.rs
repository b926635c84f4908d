//! Compares a log with a model after each kind of write, before and after a restart.

use std::{io, path::Path, sync::Arc};

use kontiki_disk::{Call, MemoryDisk};
use kontiki_log::{Identity, IdentityRequest};
use kontiki_raft::{
    Bytes, Entry, EntryId, HardState, Index, Membership, NodeId, Payload, Recovered, SnapshotMeta,
    StoreId, Term, WriteBatch,
};

use super::{Checked, Violation, ensure, named};
use crate::{LogStore, OpenedLog, storage::RecoveredBuilder};

pub(super) type Open = Arc<dyn Fn(&MemoryDisk, &Path) -> Box<dyn LogStore> + Send + Sync>;

/// A log under test, and what it must contain.
struct Subject<'a> {
    open: &'a Open,
    disk: MemoryDisk,
    dir: &'a Path,
    identity: Identity,
    hard_state: HardState,
    start: SnapshotMeta,
    /// All entries after `start`, including those that may have been purged.
    entries: Vec<Entry>,
    /// The highest index that the log was allowed to purge.
    purged: Index,
}

pub(super) fn check_contract(open: &Open, dir: &Path) -> Result<(), Violation> {
    let (mut subject, mut log) = named("creation", Subject::create(open, dir))?;
    for (check, batches) in writes() {
        log = named(check, subject.write(log, &batches))?;
        if check == "membership" {
            log = named("purge", subject.purge(log, id(7, 3)))?;
        }
    }
    drop(log);
    named("identity", subject.check_identity())
}

/// After a failed sync, the kernel may have dropped the data although a later sync succeeds.
pub(super) fn check_failed_sync(open: &Open, dir: &Path) -> Result<(), Violation> {
    let (subject, OpenedLog { mut writer, .. }) = named("creation", Subject::create(open, dir))?;
    subject.disk.fail_when(|_, call| (call == Call::Sync).then(|| io::Error::other("injected")));
    let failed = writer.write(&[append(1..=3, 1)]).and_then(|()| writer.sync()).is_err();
    subject.disk.fail_when(|_, _| None);
    named("failed sync", ensure(failed, "`sync` succeeded although the disk's sync failed"))?;
    named("failed sync", ensure(writer.sync().is_err(), "`sync` succeeded after a failed sync"))
}

/// The writes of each check. They build on each other.
fn writes() -> Vec<(&'static str, Vec<WriteBatch>)> {
    let vote = |term, voted_for: Option<u64>| {
        let (term, voted_for) = (Term(term), voted_for.map(NodeId));
        let hard_state = Some(HardState { term, voted_for, commit: Index::ZERO });
        WriteBatch { hard_state, ..WriteBatch::default() }
    };
    let with_vote = |term, batch| WriteBatch { hard_state: vote(term, None).hard_state, ..batch };
    let reset = |index, term, batch| {
        let reset_to = Some(SnapshotMeta { last: id(index, term), membership: members(2).into() });
        with_vote(term, WriteBatch { reset_to, ..batch })
    };
    let only = |id, payload| WriteBatch {
        entries: vec![Entry::new(id, payload)],
        ..WriteBatch::default()
    };
    let change = |id, count| only(id, Payload::Membership(members(count).into()));
    vec![
        ("vote", vec![vote(1, None), vote(1, Some(2))]),
        ("append", vec![append(1..=3, 1), append(4..=9, 1), change(id(10, 1), 5)]),
        ("truncation", vec![with_vote(2, append(5..=6, 2))]),
        ("truncation in one write", vec![append(7..=9, 2), with_vote(3, append(6..=6, 3))]),
        (
            "membership",
            vec![change(id(7, 3), 4), only(id(8, 3), Payload::Blank), append(9..=12, 3)],
        ),
        ("session entry", vec![only(id(13, 3), Payload::Session(Bytes::from_static(b"\x01")))]),
        ("reset within the log", vec![reset(10, 4, WriteBatch::default())]),
        ("append after a reset", vec![append(11..=11, 4)]),
        ("reset beyond the log", vec![reset(100, 5, append(101..=103, 5))]),
        ("vote", vec![vote(6, Some(1))]),
    ]
}

fn id(index: u64, term: u64) -> EntryId {
    EntryId { index: Index(index), term: Term(term) }
}

fn members(count: u64) -> Membership {
    Membership::of_voters((1..=count).map(|id| (NodeId(id), format!("n{id}"))))
}

fn append(indexes: std::ops::RangeInclusive<u64>, term: u64) -> WriteBatch {
    let entry = |index| {
        let command = format!("{index}@{term}\0").repeat(100);
        Entry::new(id(index, term), Payload::Command(command.into()))
    };
    WriteBatch { entries: indexes.map(entry).collect(), ..WriteBatch::default() }
}

fn request(store: u64) -> IdentityRequest {
    IdentityRequest { cluster: 7, node: NodeId(1), genesis: members(3), new_store: StoreId(store) }
}

impl<'a> Subject<'a> {
    fn create(open: &'a Open, dir: &'a Path) -> Checked<(Self, OpenedLog)> {
        let disk = MemoryDisk::default();
        ensure(open(&disk, dir).identity()?.is_none(), "a new log has an identity")?;
        let log = open(&disk, dir).open(&request(1))?;
        let subject = Self {
            open,
            disk,
            dir,
            identity: Identity::from(&request(1)),
            hard_state: HardState::default(),
            start: SnapshotMeta { last: EntryId::ZERO, membership: members(3).into() },
            entries: Vec::new(),
            purged: Index::ZERO,
        };
        subject.check_recovered(&log)?;
        Ok((subject, log))
    }

    fn write(&mut self, mut log: OpenedLog, batches: &[WriteBatch]) -> Checked<OpenedLog> {
        for batch in batches {
            if let Some(snapshot) = &batch.reset_to {
                (self.start, self.entries) = (snapshot.clone(), Vec::new());
                self.purged = snapshot.last.index;
            }
            if let Some(first) = batch.entries.first() {
                self.entries.retain(|entry| entry.id.index < first.id.index);
            }
            self.entries.extend_from_slice(&batch.entries);
            self.hard_state = batch.hard_state.unwrap_or(self.hard_state);
        }
        log.writer.write(batches)?;
        log.writer.sync()?;
        self.restart(log)
    }

    fn purge(&mut self, mut log: OpenedLog, upto: EntryId) -> Checked<OpenedLog> {
        let purged = log.writer.purge(upto)?;
        let is_known = purged == self.start.last || self.entries.iter().any(|it| it.id == purged);
        ensure(is_known && purged.index <= upto.index, format!("purge({upto}) returned {purged}"))?;
        self.purged = purged.index;
        self.restart(log)
    }

    fn restart(&mut self, log: OpenedLog) -> Checked<OpenedLog> {
        self.check_entries(&log)?;
        let after_power_loss = self.disk.crash(|_, _| false);
        drop(log);
        self.disk = after_power_loss;
        let log = (self.open)(&self.disk, self.dir).open(&request(2))?;
        ensure(!log.recovered.is_pristine, "`is_pristine` is set for a log that has been used")?;
        self.check_recovered(&log)?;
        self.check_entries(&log)?;
        Ok(log)
    }

    fn check_recovered(&self, log: &OpenedLog) -> Checked {
        let found = &log.recovered;
        compare("the identity", &log.identity, &self.identity)?;
        compare("the hard state", &found.hard_state, &self.hard_state)?;
        let (purged, retained): (Vec<_>, Vec<_>) =
            self.entries.iter().partition(|entry| entry.id.index <= found.log_start.index);
        let mut start = self.start.clone();
        for entry in purged.into_iter().filter(|entry| entry.id.index <= self.purged) {
            start.last = entry.id;
            if let Payload::Membership(membership) = &entry.payload {
                start.membership = Arc::clone(membership);
            }
        }
        compare("`log_start`", &found.log_start, &start.last)?;
        let mut builder = RecoveredBuilder::after(start);
        retained.into_iter().try_for_each(|entry| builder.push(entry))?;
        let expected = builder.finish(self.hard_state, false);
        compare("the last entry", &found.last, &expected.last)?;
        compare("the term of each entry", &terms(found), &terms(&expected))?;
        compare("the list of memberships", &memberships(found), &memberships(&expected))?;
        compare("`damaged`", &found.damaged, &None)
    }

    fn check_entries(&self, log: &OpenedLog) -> Checked {
        let expected: Vec<&Entry> =
            self.entries.iter().filter(|entry| self.purged < entry.id.index).collect();
        for (skipped, first) in expected.iter().enumerate() {
            let rest = &expected[skipped..];
            for (count, bytes_max) in [(1, usize::MAX), (rest.len(), usize::MAX), (rest.len(), 1)] {
                let range = first.id.index..=rest[count - 1].id.index;
                let found = log.reader.read(range.clone(), bytes_max)?;
                let count_max = if bytes_max == 1 { 1 } else { count };
                let is_prefix = found.iter().eq(rest.iter().copied().take(found.len()));
                let ids: Vec<String> = found.iter().map(|entry| entry.id.to_string()).collect();
                ensure(
                    is_prefix && (1..=count_max).contains(&found.len()),
                    format!("read({range:?}, {bytes_max}) returned wrong entries: {ids:?}"),
                )?;
            }
        }
        Ok(())
    }

    fn check_identity(&self) -> Checked {
        let log = || (self.open)(&self.disk, self.dir);
        compare("`LogStore::identity`", &log().identity()?, &Some(self.identity.clone()))?;
        let node = IdentityRequest { node: NodeId(2), ..request(3) };
        ensure(log().open(&node).is_err(), "another node can open the log")?;
        let cluster = IdentityRequest { cluster: 8, ..request(3) };
        ensure(log().open(&cluster).is_err(), "a node of another cluster can open the log")
    }
}

fn terms(recovered: &Recovered) -> Vec<Option<Term>> {
    let term = |index| recovered.term_runs.iter().rfind(|run| run.index.get() <= index);
    let indexes = recovered.log_start.index.next().get()..=recovered.last.index.get();
    indexes.map(|index| Some(term(index)?.term)).collect()
}

/// The first membership may be attributed to any entry up to the start of the log.
fn memberships(recovered: &Recovered) -> Vec<(Index, &Membership)> {
    let all = recovered.memberships.iter();
    all.map(|(at, membership)| (at.index.max(recovered.log_start.index), &**membership)).collect()
}

fn compare<T: PartialEq + std::fmt::Debug>(what: &str, found: &T, expected: &T) -> Checked {
    ensure(found == expected, format!("after opening, {what} is {found:?}; expected {expected:?}"))
}
