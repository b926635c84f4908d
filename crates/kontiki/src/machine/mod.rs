//! The replicated state machine that applications implement, with its sessions and snapshots.

pub(crate) mod applied_hash;
pub(crate) mod cancellation;
pub(crate) mod durable_log;
pub(crate) mod session_batch;
pub(crate) mod sessions;
pub(crate) mod snapshots;
pub(crate) mod state_lost;

use std::io;

use kontiki_raft::{Bytes, EntryId, Index, Membership, StoreId};

use crate::{
    Builder,
    machine::{durable_log::DurableLog, session_batch::SessionBatch, sessions::SessionRows},
};

/// The application state that Raft replicates. Every node applies the same commands in the same
/// order.
///
/// The state machine runs on a dedicated thread, except for [brief](Self::is_brief) commands. It
/// may block and does not need to be `Sync`. An in-memory state machine only implements
/// [`apply`](Self::apply), [`snapshot`](Self::snapshot) and [`restore`](Self::restore). A
/// persistent one also overrides [`durable_applied`](Self::durable_applied) and
/// [`apply_batch`](Self::apply_batch).
///
/// ```
/// use std::io;
///
/// use kontiki::{Command, EntryId, Raft, StateMachine, storage::MemoryLog};
///
/// #[derive(Default)]
/// struct Length(usize);
///
/// impl StateMachine for Length {
///     type Response = usize;
///     type Snapshot = Vec<u8>;
///
///     fn apply(&mut self, command: Command<'_>) -> usize {
///         self.0 += command.data.len();
///         self.0
///     }
///
///     fn snapshot(&mut self) -> io::Result<Vec<u8>> {
///         Ok(self.0.to_string().into_bytes())
///     }
///
///     fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
///         self.0 = io::read_to_string(from)?.parse().map_err(io::Error::other)?;
///         Ok(())
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let raft = Raft::builder(1, Length::default())
///     .log_store(MemoryLog::new()) // use `data_dir` for durability
///     .bootstrap([(1, "127.0.0.1:0")])
///     .start()
///     .await?;
/// assert_eq!(raft.propose("four").await?.response, 4);
/// assert_eq!(raft.read(|length| length.0).await?, 4);
/// # Ok(())
/// # }
/// ```
#[doc(alias = "FSM")]
pub trait StateMachine: Send + 'static {
    /// The value that [`Raft::propose`](crate::Raft::propose) returns to the caller. It is not
    /// replicated.
    type Response: Send + 'static;

    /// A point-in-time view of the state, written to a file while commands continue to apply.
    /// `Vec<u8>` is sufficient for a small state.
    type Snapshot: SnapshotWriter;

    /// Applies one command. The result must be deterministic: do not use clocks, random numbers or
    /// hash map iteration order.
    ///
    /// Waiting here for a proposal or read on the same node would deadlock. To use an async store,
    /// see [`AsyncStateMachine`](crate::state::AsyncStateMachine).
    ///
    /// # Panics
    ///
    /// A panic stops the node with [`Fault::Panicked`](crate::Fault::Panicked), because the state
    /// may be partially updated. The command is committed, so it causes the same panic on every
    /// node and every restart until the bug is fixed. Report invalid client input in the response
    /// instead. A command that only a newer version understands is different: the node must stop,
    /// or it would diverge. Return an error from [`apply_batch`](Self::apply_batch) for it.
    fn apply(&mut self, command: Command<'_>) -> Self::Response;

    /// Captures a point-in-time view of the state.
    ///
    /// No commands are applied during this call, so copy small data and share large data. Do slow
    /// work in [`SnapshotWriter::write_to`], which runs on another thread.
    ///
    /// # Errors
    ///
    /// After an error, the node keeps running and retries later. The kind
    /// [`InvalidData`](io::ErrorKind::InvalidData), also from `write_to`, means that the state itself
    /// cannot be stored. If that persists for four times the snapshot threshold, the node rejects
    /// proposals as if its disk were full, which bounds the log.
    fn snapshot(&mut self) -> io::Result<Self::Snapshot>;

    /// Returns the approximate size of a snapshot. If that exceeds
    /// [`Compaction::snapshot_after_bytes`](crate::Compaction::snapshot_after_bytes), it becomes the
    /// snapshot threshold, so that snapshots write no more than the log does. Called after each batch.
    fn snapshot_size_hint(&self) -> u64 {
        0
    }

    /// Replaces the entire state with a [`Snapshot`](Self::Snapshot), which may come from another
    /// node. The snapshot covers the log up to `at`. `from` yields exactly the bytes that were
    /// written.
    ///
    /// A persistent state machine must restore atomically, so that a crash leaves either the old or
    /// the new state. On return, the new state must be durable and
    /// [`durable_applied`](Self::durable_applied) must return the index of `at`.
    ///
    /// # Errors
    ///
    /// An error stops the node with [`Fault::Restore`](crate::Fault::Restore). The exceptions are
    /// [`StorageFull`](io::ErrorKind::StorageFull) and
    /// [`QuotaExceeded`](io::ErrorKind::QuotaExceeded), which a running node retries until space is
    /// available. Reads use the old state in the meantime, so it must remain intact.
    ///
    /// Once the node has stopped, reading `from` fails. Return that error. The next start restores
    /// the snapshot again.
    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()>;

    /// Returns the last applied index whose effects survive a power failure.
    ///
    /// An in-memory state machine returns `None`. On each start, it is restored from the latest
    /// snapshot and replays the remaining log. A persistent state machine must store
    /// [`Batch::upto`] *in the same transaction as its data* and return it here. Replay resumes
    /// after that index.
    fn durable_applied(&self) -> Option<Index> {
        None
    }

    /// Lets a persistent state machine [apply entries early](crate::Builder::apply_early). Called once at
    /// startup if that is enabled. Keep `log` and return `true` to accept.
    ///
    /// The state machine must then never make the effects of an index beyond [`DurableLog::index`]
    /// durable, not even when it is dropped, or the node cannot restart after a crash. It must not wait
    /// for that index while it applies a batch. One that syncs each batch therefore cannot accept.
    fn follow_log(&mut self, log: DurableLog) -> bool {
        drop(log);
        false
    }

    /// Returns whether the node may overwrite purged log segments, which makes large writes faster.
    /// Kontiki 0.1.5 cannot open such a log, so return `false` while you may roll back to it. A host
    /// needs the consent of all its running replicas, except witnesses.
    ///
    /// Called between batches until it returns `true`, which is the default.
    #[doc(alias("recycle", "rollback"))]
    fn allows_log_recycling(&self) -> bool {
        true
    }

    /// Returns whether a command is never [applied early](crate::Builder::apply_early), because
    /// applying it must store the state at once. Later entries wait with it.
    #[must_use]
    fn needs_durable_log(command: &Bytes) -> bool
    where
        Self: Sized,
    {
        let _ = command;
        false
    }

    /// Returns the owner that [`store_owner`](Self::store_owner) has stored, if any. Called at the
    /// start of a persistent state machine.
    ///
    /// Implement both methods, so that a node rejects the database of another node or cluster with
    /// [`StartError::ForeignState`](crate::StartError::ForeignState). Without them, any database is
    /// accepted whose applied index lies within the log.
    ///
    /// # Errors
    ///
    /// An error prevents the start.
    fn load_owner(&mut self) -> io::Result<Option<StoreId>> {
        Ok(None)
    }

    /// Durably stores the owner with the state. Called at startup if the state has none, or is empty.
    ///
    /// The owner is local to this node: leave it out of snapshots, and keep it in
    /// [`restore`](Self::restore).
    ///
    /// If you rebuild a node whose log directory was lost entirely, delete the owner from its
    /// state.
    ///
    /// # Errors
    ///
    /// An error prevents the start.
    fn store_owner(&mut self, owner: StoreId) -> io::Result<()> {
        let _ = owner;
        Ok(())
    }

    /// Returns whether the state machine's disk is full. Called after each batch, and once per
    /// second for a persistent state machine.
    ///
    /// While this returns `true`, the node transfers leadership and only accepts commands that
    /// [need no space](Self::needs_no_space). It resumes automatically once this returns `false`.
    fn is_storage_full(&self) -> bool {
        false
    }

    /// Returns whether a command needs no additional disk space, such as a deletion. These commands
    /// are accepted when the disk is full, so that the application can free space.
    #[must_use]
    fn needs_no_space(command: &Bytes) -> bool
    where
        Self: Sized,
    {
        let _ = command;
        false
    }

    /// Names a command in the log messages that identify an entry which cannot be applied. Keep it
    /// short, and leave out the users' data.
    #[must_use]
    fn describe(command: &Bytes) -> Option<String>
    where
        Self: Sized,
    {
        let _ = command;
        None
    }

    /// Returns whether no other proposal, on any node, can consist of the same bytes. That holds for
    /// a command with a random request ID.
    ///
    /// If the leader fails before it replies to a forwarded proposal, the follower looks for the
    /// command in the log. It returns the response of a unique command. For any other, the entry may
    /// belong to another caller, so the outcome is unknown.
    #[must_use]
    fn is_unique(command: &Bytes) -> bool
    where
        Self: Sized,
    {
        let _ = command;
        false
    }

    /// Returns whether a command is exempt from
    /// [`require_two_copies`](crate::Builder::require_two_copies), because losing it is harmless.
    #[must_use]
    fn allows_single_copy(command: &Bytes) -> bool
    where
        Self: Sized,
    {
        let _ = command;
        false
    }

    /// Returns whether a command completes within a few microseconds, without waiting for I/O,
    /// locks or other threads.
    ///
    /// The event loop applies a batch of these commands inline if it expects that to take at most
    /// 50 µs, which avoids waking the state machine's thread. This blocks the event loop, so
    /// return `false` if in doubt. [`state_hash`](Self::state_hash) and the encoding of a session's
    /// response then run inline too.
    #[doc(alias("inline", "non_blocking"))]
    #[must_use]
    fn is_brief(&self, command: &Bytes) -> bool {
        let _ = command;
        false
    }

    /// Applies a batch of commands. Override this to commit a batch in one transaction. Call
    /// `respond` exactly once per command, in order.
    ///
    /// # Errors
    ///
    /// An error stops the node with [`Fault::Machine`](crate::Fault::Machine). Return one only if
    /// the state cannot be stored, or a command needs a newer version. Report other invalid
    /// commands through `respond`.
    fn apply_batch(
        &mut self,
        batch: Batch<'_>,
        respond: &mut dyn FnMut(Self::Response),
    ) -> io::Result<()> {
        for &command in batch.commands {
            respond(self.apply(command));
        }
        Ok(())
    }

    /// Checks a command before this node proposes it. It runs on the caller's task.
    ///
    /// # Errors
    ///
    /// After an error, the command is not proposed and the caller receives
    /// [`ProposeError::Invalid`](crate::ProposeError::Invalid).
    fn validate(command: &Bytes) -> io::Result<()>
    where
        Self: Sized,
    {
        let _ = command;
        Ok(())
    }

    /// Returns the rows that [`apply_with_sessions`](Self::apply_with_sessions) has stored. A
    /// persistent state machine implements both methods to support
    /// [client sessions](crate::Builder::sessions). The default, `None`, means unsupported.
    ///
    /// Called at startup and after [`restore`](Self::restore). The rows are part of the state, so
    /// snapshots must include them.
    ///
    /// # Errors
    ///
    /// An error prevents the start, or stops the node.
    fn load_sessions(&mut self) -> io::Result<Option<SessionRows>> {
        Ok(None)
    }

    /// Replaces [`apply_batch`](Self::apply_batch) in a persistent state machine with client
    /// sessions. In one transaction, call [`SessionBatch::run`], and store the rows that it returns
    /// and the index of [`SessionBatch::upto`].
    ///
    /// # Errors
    ///
    /// See [`apply_batch`](Self::apply_batch).
    fn apply_with_sessions(&mut self, batch: SessionBatch<'_, Self::Response>) -> io::Result<()> {
        Err(sessions_unsupported(&batch))
    }

    /// Lets the adapters of this crate prepare a new builder.
    #[doc(hidden)]
    fn configure(builder: Builder<Self>) -> Builder<Self>
    where
        Self: Sized,
    {
        builder
    }

    /// Returns a hash of the current state, which members compare to detect divergence. See
    /// [`Fault::Diverged`](crate::Fault::Diverged). With `None`, members only compare the applied
    /// entries.
    ///
    /// Called between commands every 1,024 entries and when the log is idle, so maintain the
    /// hash incrementally. It must depend only on the state, not on its history or on the process.
    fn state_hash(&self) -> Option<StateHash> {
        None
    }

    /// Called in log order when the membership entry `at` is applied. This is only a notification:
    /// the membership is already in effect.
    fn membership_changed(&mut self, at: EntryId, membership: &Membership) {
        let (_, _) = (at, membership);
    }
}

pub(crate) fn sessions_unsupported<R>(batch: &SessionBatch<'_, R>) -> io::Error {
    let upto = batch.upto();
    io::Error::other(format!(
        "cannot apply {upto}: `load_sessions` also requires `apply_with_sessions`"
    ))
}

/// A state machine's hash of its state, used to detect divergence.
///
/// A sum of per-key hashes can be maintained incrementally, and does not depend on the history:
///
/// ```rust
/// use std::{collections::BTreeMap, hash::{DefaultHasher, Hash, Hasher}};
///
/// use kontiki::state::StateHash;
///
/// #[derive(Default)]
/// struct Map {
///     content: BTreeMap<String, String>,
///     sum: u64,
/// }
///
/// impl Map {
///     fn put(&mut self, key: String, value: String) {
///         self.sum = self.sum.wrapping_add(hash(&key, &value));
///         if let Some(old) = self.content.insert(key.clone(), value) {
///             self.sum = self.sum.wrapping_sub(hash(&key, &old));
///         }
///     }
///
///     fn state_hash(&self) -> Option<StateHash> {
///         Some(StateHash::new(1, self.sum)) // change the scheme whenever `hash` changes
///     }
/// }
///
/// fn hash(key: &str, value: &str) -> u64 {
///     let mut hasher = DefaultHasher::new();
///     (key, value).hash(&mut hasher);
///     hasher.finish()
/// }
/// ```
///
/// `DefaultHasher` can change between Rust releases. Use a stable hash function if the nodes may be
/// built with different compilers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StateHash {
    /// The nonzero version of the hash algorithm. Hashes of different schemes are never compared.
    /// Change it whenever the algorithm changes, or a rolling upgrade will report divergence.
    pub scheme: u32,
    /// The hash of the entire state. It must be equal on all nodes that have applied the same log,
    /// including nodes restored from a snapshot.
    pub state: u64,
    /// A running sum of change hashes, for data that `state` does not cover. Only differences
    /// between two indexes are compared, so the initial value is arbitrary.
    pub changes: u64,
}

impl StateHash {
    /// Creates a state hash.
    ///
    /// # Panics
    ///
    /// Panics if `scheme` is 0.
    #[must_use]
    pub fn new(scheme: u32, state: u64) -> Self {
        assert!(scheme != 0, "hash scheme 0 is reserved");
        Self { scheme, state, changes: 0 }
    }

    /// Sets the wrapping sum of the hashes of all changes so far.
    #[must_use]
    pub fn with_changes(self, changes: u64) -> Self {
        Self { changes, ..self }
    }
}

/// A point-in-time view of the state that can be serialized once.
pub trait SnapshotWriter: Send + 'static {
    /// Serializes the state in the format that [`StateMachine::restore`] reads. Runs concurrently
    /// with the state machine.
    ///
    /// # Errors
    ///
    /// Any error discards the snapshot. Once the node has stopped, writing to `to` fails.
    fn write_to(self, to: &mut dyn io::Write) -> io::Result<()>;

    /// Lets a persistent state machine send this snapshot from its own files, so that the node writes
    /// no snapshot file. Runs on the same thread as [`write_to`](Self::write_to), just before it.
    ///
    /// `write_to` then only supplies the checksums, and the view must return the same bytes for as long
    /// as it exists. The view is lost in a restart, but the log is purged up to the snapshot.
    /// **Return one only after the state up to this snapshot is durable.** The node drops the view once
    /// no follower awaits it.
    ///
    /// The node verifies each read against those checksums, and creates another snapshot after a
    /// mismatch. `write_to` should therefore detect corruption of its source. An in-memory state
    /// machine must not return a view.
    fn persistent_view(&mut self) -> Option<std::sync::Arc<dyn crate::storage::SnapshotView>> {
        None
    }
}

impl SnapshotWriter for Vec<u8> {
    fn write_to(self, to: &mut dyn io::Write) -> io::Result<()> {
        to.write_all(&self)
    }
}

/// A committed command.
#[derive(Clone, Copy, Debug)]
pub struct Command<'a> {
    /// The command's log entry. The ID is unique and identical on all nodes.
    pub id: EntryId,
    /// The proposed bytes.
    pub data: &'a Bytes,
}

/// Committed commands in log order. An empty batch only advances `upto`.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    /// The commands to apply.
    pub commands: &'a [Command<'a>],
    /// The last entry that this batch covers. It may come after the last command, because not every
    /// entry contains a command.
    pub upto: EntryId,
}
