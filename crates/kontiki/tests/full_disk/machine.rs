//! A state machine that counts commands. Its state has a size, but no contents.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use kontiki::{
    Batch, Command, EntryId, Index, SnapshotWriter, StateMachine,
    groups::{GroupId, Machines},
};

/// The size at which a bounded state stops growing.
const BOUNDED_BYTES: u64 = 64 << 10;

/// The kinds of groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// In memory. The state grows by the size of each command.
    Growing,
    /// In memory. Commands overwrite the state.
    Bounded,
    /// In a file on the host's disk. Commands overwrite the state.
    Persistent,
}

impl Kind {
    pub(crate) const fn of(group: u64) -> Self {
        match group % 4 {
            0 | 2 => Self::Growing,
            1 => Self::Bounded,
            _ => Self::Persistent,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct State {
    count: u64,
    bytes: u64,
}

#[derive(Debug)]
pub(crate) struct Counter {
    kind: Kind,
    state: State,
    applied: Index,
    file: Option<File>,
}

impl Counter {
    pub(crate) fn machines(dir: &Path) -> Machines<Self> {
        let (dir, removed) = (dir.to_owned(), dir.to_owned());
        let path = |dir: &PathBuf, group: GroupId| dir.join(format!("state-{}", group.0));
        Machines::new(move |group| Self::open(Kind::of(group.0), &path(&dir, group))).on_remove(
            move |group| match fs::remove_file(path(&removed, group)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                result => result,
            },
        )
    }

    fn open(kind: Kind, path: &Path) -> io::Result<Self> {
        let mut counter = Self { kind, state: State::default(), applied: Index::ZERO, file: None };
        if kind == Kind::Persistent {
            let mut file =
                File::options().read(true).write(true).create(true).truncate(false).open(path)?;
            if 0 < file.metadata()?.len() {
                let [applied, count] = read_pair(&mut file)?;
                (counter.applied, counter.state.count) = (Index(applied), count);
            }
            counter.file = Some(file);
            counter.store(counter.applied)?;
        }
        Ok(counter)
    }

    pub(crate) const fn count(&self) -> u64 {
        self.state.count
    }

    fn store(&mut self, applied: Index) -> io::Result<()> {
        self.applied = applied;
        let Some(file) = &self.file else { return Ok(()) };
        let record = [applied.get(), self.state.count].map(u64::to_le_bytes);
        file.write_all_at(record.as_flattened(), 0)?;
        file.sync_data()
    }
}

fn read_pair(from: &mut dyn Read) -> io::Result<[u64; 2]> {
    let mut fields = [[0; 8]; 2];
    from.read_exact(fields.as_flattened_mut())?;
    Ok(fields.map(u64::from_le_bytes))
}

impl StateMachine for Counter {
    type Response = u64;
    type Snapshot = State;

    fn apply(&mut self, command: Command<'_>) -> u64 {
        let limit = if self.kind == Kind::Growing { u64::MAX } else { BOUNDED_BYTES };
        self.state.bytes = limit.min(self.state.bytes + command.data.len() as u64);
        self.state.count += 1;
        self.state.count
    }

    fn apply_batch(&mut self, batch: Batch<'_>, respond: &mut dyn FnMut(u64)) -> io::Result<()> {
        batch.commands.iter().for_each(|command| respond(self.apply(*command)));
        self.store(batch.upto.index)
    }

    fn durable_applied(&self) -> Option<Index> {
        self.file.as_ref().map(|_| self.applied)
    }

    fn snapshot(&mut self) -> io::Result<State> {
        Ok(self.state)
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn Read) -> io::Result<()> {
        let [count, bytes] = read_pair(from)?;
        io::copy(from, &mut io::sink())?;
        self.state = State { count, bytes };
        self.store(at.index)
    }
}

impl SnapshotWriter for State {
    fn write_to(self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all([self.count, self.bytes].map(u64::to_le_bytes).as_flattened())?;
        let block = vec![7; 64 << 10];
        (0..self.bytes.div_ceil(block.len() as u64)).try_for_each(|_| to.write_all(&block))
    }
}
