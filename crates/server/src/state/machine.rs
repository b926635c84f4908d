//! What the log of this cluster says: commands of the store, and announcements of members.
//!
//! ```text
//!   0       1
//!   │ kind  │ content │     1     a command of the store; the byte is the version of its encoding
//!                         0xa0  a member announces itself: an encoded `Member`
//!                         0xa1  the same, and it asks the others to do so too
//!                         0xa2  an alarm is to be forgotten: an encoded `AlarmMember`
//! ```
//!
//! Announcements tell everyone where clients reach a member, and what is wrong with it. They are not part of the replicated
//! state and are on no disk but the log's: a server that starts, or that skips a part of the log
//! by a snapshot, announces itself and asks, so what the others know of themselves it soon knows
//! as well.

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

use kontiki::{
    Batch, Command, EntryId, Index, LevelStatement, Membership, SnapshotWriter, StateHash,
    StateMachine,
};
use kontiki_store::{
    Bytes, Fatal, Outcome, RestoreError, Store, StoreCommand, StoreError, StoreSnapshot,
};
use prost::Message;
use tokio::sync::{Notify, watch};

use crate::{
    proto::etcdserverpb as pb,
    state::{
        alarms::Alarms,
        auth::AuthStore,
        leases::LeaseClock,
        members::{Heard, MemberRegistry},
    },
    storage::{repair, reserve::Reserve},
    telemetry::apply_counts::ApplyCounts,
};

/// Grows with each change of how the store hashes its state, or of what a command does to it:
/// members of both versions do not compare themselves then.
const HASH_SCHEME: u32 = 1;

const ANNOUNCE: u8 = 0xa0;
const ANNOUNCE_AND_ASK: u8 = 0xa1;
const DISARM: u8 = 0xa2;

/// What applying a command returns to the one who proposed it.
pub(crate) enum Reply {
    /// The store's answer.
    Store(Result<Outcome, StoreError>),
    /// An announcement was heard.
    Announced,
}

/// The state machine of a server: the store, and who the members say they are.
#[derive(Clone)]
pub(crate) struct KvMachine {
    pub(crate) store: Arc<Store>,
    pub(crate) registry: Arc<MemberRegistry>,
    pub(crate) signals: Arc<Signals>,
    pub(crate) reserve: Arc<Reserve>,
    pub(crate) leases: Arc<LeaseClock>,
    pub(crate) auth: Arc<AuthStore>,
    pub(crate) applied: Arc<ApplyCounts>,
}

/// What the state machine has for the rest of the server to do.
#[derive(Debug, Default)]
pub(crate) struct Signals {
    /// Another member asks for announcements.
    pub(crate) announce: Notify,
    /// A snapshot was taken, and what was announced before it was missed.
    pub(crate) restored: Notify,
    /// The log may not say of the members what it should.
    pub(crate) unpublished: Notify,
    /// This server is a member no more.
    pub(crate) removed: Notify,
    /// The alarm CORRUPT of this server was disarmed.
    pub(crate) is_disarmed: AtomicBool,
    /// The store has given back something that is damaged, at a place where nobody else would
    /// hear of it.
    pub(crate) store_fault: watch::Sender<Option<Fatal>>,
}

impl fmt::Debug for KvMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KvMachine").finish_non_exhaustive()
    }
}

/// The command with which this server announces itself.
pub(crate) fn announcement(registry: &MemberRegistry, is_question: bool) -> Vec<u8> {
    let mut command = vec![if is_question { ANNOUNCE_AND_ASK } else { ANNOUNCE }];
    let level = registry.level_statement(is_question);
    let Heard { name, client_urls, alarms } = registry.own();
    let announced = Announcement {
        id: registry.me().id,
        name,
        client_urls,
        alarms: alarms.numbers(),
        feature_level: level.level,
        answers: level.answers.get(),
    };
    announced.encode(&mut command).expect("a vector grows as needed");
    command
}

/// The command with which everyone forgets an alarm. Whose it is raises it again if it is true.
pub(crate) fn disarming(alarm: &pb::AlarmMember) -> Vec<u8> {
    let mut command = vec![DISARM];
    alarm.encode(&mut command).expect("a vector grows as needed");
    command
}

/// What a member says of itself: etcd's `Member`, as far as it has a use here, and more. Fields
/// are only ever added.
#[derive(Clone, PartialEq, prost::Message)]
struct Announcement {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, repeated, tag = "4")]
    client_urls: Vec<String>,
    /// Numbers of etcd's `AlarmType`.
    #[prost(int32, repeated, tag = "16")]
    alarms: Vec<i32>,
    /// See [`LevelStatement`].
    #[prost(uint64, tag = "17")]
    feature_level: u64,
    #[prost(uint64, tag = "18")]
    answers: u64,
}

/// The store at one moment. Who the members are is not in it: Raft keeps that beside.
#[derive(Debug)]
pub(crate) struct KvSnapshot(StoreSnapshot, Arc<Signals>);

impl SnapshotWriter for KvSnapshot {
    fn write_to(self, to: &mut dyn io::Write) -> io::Result<()> {
        let Self(snapshot, signals) = self;
        snapshot.write_to(to).inspect_err(|error| {
            if let Some(fatal) = repair::damage_in(error) {
                signals.store_fault.send_replace(Some(fatal));
            }
        })
    }
}

impl StateMachine for KvMachine {
    type Response = Reply;
    type Snapshot = KvSnapshot;

    fn apply(&mut self, _: Command<'_>) -> Reply {
        unreachable!("this machine applies batches")
    }

    fn snapshot(&mut self) -> io::Result<KvSnapshot> {
        let snapshot = self.store.snapshot().map_err(io::Error::other)?;
        Ok(KvSnapshot(snapshot, Arc::clone(&self.signals)))
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let at = (at.index.get(), at.term.get());
        let is_restoring = &self.applied.is_restoring;
        is_restoring.store(true, Ordering::Relaxed);
        let restored = self.store.restore(at, from);
        is_restoring.store(false, Ordering::Relaxed);
        restored.map_err(restore_failed)?;
        self.leases.follow_all(&self.store);
        self.auth.follow(&self.store);
        self.signals.restored.notify_one();
        Ok(())
    }

    fn membership_changed(&mut self, at: EntryId, membership: &Membership) {
        self.registry.follow(at, membership);
        if self.registry.is_removed() {
            self.signals.removed.notify_one();
        }
        self.note_levels();
    }

    fn state_hash(&self) -> Option<StateHash> {
        let hash = self.store.quick_hash();
        Some(StateHash::new(HASH_SCHEME, hash.state).with_changes(hash.changes))
    }

    fn durable_applied(&self) -> Option<Index> {
        Some(Index(self.store.durable_applied()))
    }

    fn is_storage_full(&self) -> bool {
        self.store.is_full() || self.reserve.is_touched()
    }

    fn needs_no_space(command: &Bytes) -> bool {
        match command.first() {
            // Without them nobody would hear of the alarm.
            Some(&(ANNOUNCE | ANNOUNCE_AND_ASK | DISARM)) => true,
            _ => StoreCommand::decode(command).is_ok_and(|command| !command.needs_space()),
        }
    }

    fn is_brief(&self, command: &Bytes) -> bool {
        // Announcements are none of its commands.
        StoreCommand::decode(command).is_ok_and(|command| self.store.is_brief(&command))
    }

    fn apply_batch(&mut self, batch: Batch<'_>, respond: &mut dyn FnMut(Reply)) -> io::Result<()> {
        if let Some(outgrown) = self.registry.outgrown() {
            return Err(io::Error::other(outgrown));
        }
        let mut commands = Vec::with_capacity(batch.commands.len());
        let mut leases = Vec::new();
        let mut changes_auth = false;
        let mut announcements = Vec::new();
        for command in batch.commands {
            let (index, term) = (command.id.index.get(), command.id.term.get());
            match command.data.first() {
                Some(&kind @ (ANNOUNCE | ANNOUNCE_AND_ASK)) => {
                    self.hear(command.id, kind == ANNOUNCE_AND_ASK, command.data.slice(1..));
                    announcements.push(index);
                }
                Some(&DISARM) => {
                    self.disarm(command.data.slice(1..));
                    announcements.push(index);
                }
                _ => {
                    let decoded = StoreCommand::decode(command.data).map_err(|error| {
                        let text = format!("entry {} is no command: {error}", command.id);
                        io::Error::new(io::ErrorKind::InvalidData, text)
                    })?;
                    changes_auth |= AuthStore::is_change(&decoded);
                    if let StoreCommand::Lease(command) = &decoded {
                        leases.extend(command.ids());
                    }
                    commands.push((index, term, decoded));
                }
            }
        }

        let upto = (batch.upto.index.get(), batch.upto.term.get());
        let began = Instant::now();
        let answers = self.store.apply_commands(&commands, upto).map_err(io::Error::other)?;
        self.applied.note(&commands, &answers, began.elapsed());
        self.leases.follow(&self.store, leases);
        if changes_auth {
            self.auth.follow(&self.store);
        }
        let mut answers = answers.into_iter();
        for command in batch.commands {
            respond(if announcements.contains(&command.id.index.get()) {
                Reply::Announced
            } else {
                Reply::Store(answers.next().expect("the store answers every request"))
            });
        }
        Ok(())
    }
}

/// What the store says of a snapshot, as Raft wants to hear it: a full disk by its kind, and
/// what the store itself has met without more around it.
fn restore_failed(error: RestoreError) -> io::Error {
    let RestoreError::Fatal(fatal) = error else { return io::Error::other(error) };
    let kind = match &fatal {
        Fatal::Io { source, .. } => source.downcast_ref().map(io::Error::kind),
        _ => None,
    };
    io::Error::new(kind.unwrap_or(io::ErrorKind::Other), fatal)
}

impl KvMachine {
    /// Takes note of an announcement. One that cannot be read is of a later version, and is
    /// ignored: it carries nothing that the store depends on.
    fn hear(&self, at: EntryId, is_question: bool, content: Bytes) {
        let Ok(said) = Announcement::decode(content) else { return };
        let level = LevelStatement::new(said.feature_level, Index(said.answers), is_question);
        let Announcement { id, name, client_urls, .. } = said;
        let alarms = Alarms::from_numbers(&said.alarms);
        self.registry.hear(at, id, Heard { name, client_urls, alarms }, level);
        self.note_levels();
    }

    fn note_levels(&self) {
        if self.registry.owes_answer() {
            self.signals.announce.notify_one();
        }
        self.signals.unpublished.notify_one();
    }

    fn disarm(&self, content: Bytes) {
        let Ok(pb::AlarmMember { member_id, alarm }) = pb::AlarmMember::decode(content) else {
            return;
        };
        self.registry.disarm(member_id, alarm);
        if member_id == self.registry.me().id {
            if alarm == i32::from(pb::AlarmType::Corrupt) {
                self.signals.is_disarmed.store(true, Ordering::Relaxed);
                self.registry.change_own_alarms(|alarms| alarms.conflict = false);
            }
            self.signals.announce.notify_one(); // what is true is said again
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn what_stops_a_restore_keeps_its_kind_and_its_damage() {
        let full = Arc::new(io::Error::from(ErrorKind::StorageFull));
        let full = Fatal::Io { op: "restore", source: full };
        assert_eq!(restore_failed(full.into()).kind(), ErrorKind::StorageFull);
        let corrupt = Fatal::Corrupt { file: "1.seg".into(), offset: 7, what: String::new() };
        assert!(repair::damage_in(&restore_failed(corrupt.into())).is_some());
        let other = restore_failed(RestoreError::Truncated);
        assert!(repair::damage_in(&other).is_none());
        assert_eq!(other.kind(), ErrorKind::Other);
    }
}
