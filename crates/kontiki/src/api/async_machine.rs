//! An adapter for state machines whose storage has an async API.

use std::io;

use kontiki_raft::{EntryId, Index, Membership, StoreId};
use tokio::runtime::Handle;

use crate::{
    Batch, Command, SnapshotWriter, StateMachine,
    machine::{
        StateHash,
        durable_log::DurableLog,
        session_batch::SessionBatch,
        sessions::{SessionChanges, SessionRows},
    },
};

/// A [`StateMachine`] with async methods. Wrap it in [`BlockOn`] to run it.
///
/// Each method has the contract of its synchronous counterpart. Implement them with `async fn`. The
/// futures run one at a time on the state machine's thread, so they need not be `Send`.
#[expect(async_fn_in_trait, reason = "the futures never move to another thread")]
pub trait AsyncStateMachine: Send + 'static {
    /// See [`StateMachine::Response`].
    type Response: Send + 'static;

    /// See [`StateMachine::Snapshot`].
    type Snapshot: SnapshotWriter;

    /// Applies a batch, and returns one response per command.
    ///
    /// # Errors
    ///
    /// See [`StateMachine::apply_batch`].
    async fn apply_batch(&mut self, batch: Batch<'_>) -> io::Result<Vec<Self::Response>>;

    /// Captures a point-in-time view of the state.
    ///
    /// # Errors
    ///
    /// See [`StateMachine::snapshot`].
    async fn snapshot(&mut self) -> io::Result<Self::Snapshot>;

    /// Replaces the entire state. Reading from `from` may block, which is allowed here.
    ///
    /// # Errors
    ///
    /// See [`StateMachine::restore`].
    async fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()>;

    /// See [`StateMachine::durable_applied`]. Load the index when you open the store, and keep it
    /// in memory.
    fn durable_applied(&self) -> Option<Index> {
        None
    }

    /// See [`StateMachine::allows_log_recycling`].
    fn allows_log_recycling(&self) -> bool {
        true
    }

    /// See [`StateMachine::follow_log`].
    fn follow_log(&mut self, log: DurableLog) -> bool {
        drop(log);
        false
    }

    /// See [`StateMachine::needs_durable_log`].
    #[must_use]
    fn needs_durable_log(command: &crate::Bytes) -> bool {
        let _ = command;
        false
    }

    /// Loads the stored owner.
    ///
    /// # Errors
    ///
    /// See [`StateMachine::load_owner`].
    async fn load_owner(&mut self) -> io::Result<Option<StoreId>> {
        Ok(None)
    }

    /// Durably stores the owner.
    ///
    /// # Errors
    ///
    /// See [`StateMachine::store_owner`].
    async fn store_owner(&mut self, owner: StoreId) -> io::Result<()> {
        let _ = owner;
        Ok(())
    }

    /// Loads the stored client sessions.
    ///
    /// # Errors
    ///
    /// See [`StateMachine::load_sessions`].
    async fn load_sessions(&mut self) -> io::Result<Option<SessionRows>> {
        Ok(None)
    }

    /// Applies a batch with [`SessionBatch::run_async`], and stores the session changes.
    ///
    /// # Errors
    ///
    /// See [`StateMachine::apply_with_sessions`].
    async fn apply_with_sessions(
        &mut self,
        batch: SessionBatch<'_, Self::Response>,
    ) -> io::Result<()> {
        Err(crate::machine::sessions_unsupported(&batch))
    }

    /// Checks a command before this node proposes it.
    ///
    /// # Errors
    ///
    /// See [`StateMachine::validate`].
    fn validate(command: &crate::Bytes) -> io::Result<()> {
        let _ = command;
        Ok(())
    }

    /// See [`StateMachine::is_storage_full`].
    fn is_storage_full(&self) -> bool {
        false
    }

    /// See [`StateMachine::needs_no_space`].
    #[must_use]
    fn needs_no_space(command: &crate::Bytes) -> bool {
        let _ = command;
        false
    }

    /// See [`StateMachine::is_unique`].
    #[must_use]
    fn is_unique(command: &crate::Bytes) -> bool {
        let _ = command;
        false
    }

    /// See [`StateMachine::allows_single_copy`].
    #[must_use]
    fn allows_single_copy(command: &crate::Bytes) -> bool {
        let _ = command;
        false
    }

    /// See [`StateMachine::state_hash`].
    fn state_hash(&self) -> Option<StateHash> {
        None
    }

    /// See [`StateMachine::membership_changed`].
    fn membership_changed(&mut self, at: EntryId, membership: &Membership) {
        let (_, _) = (at, membership);
    }
}

/// Runs an [`AsyncStateMachine`] by blocking the state machine's thread on each future.
///
/// The futures use the node's tokio runtime for timers, sockets and spawned tasks. They never block
/// that runtime. For a linearizable read, call [`Raft::read_barrier`](crate::Raft::read_barrier) and
/// then query the store directly.
///
/// Await [`Raft::shutdown`](crate::Raft::shutdown) before the runtime ends, or a pending future may
/// panic or be canceled. Return such a failure as an error, never as a response.
///
/// ```rust
/// use std::io;
///
/// use kontiki::{Batch, Builder, EntryId, Raft, state::{AsyncStateMachine, BlockOn}};
///
/// struct Total(u64);
///
/// impl AsyncStateMachine for Total {
///     type Response = u64;
///     type Snapshot = Vec<u8>;
///
///     async fn apply_batch(&mut self, batch: Batch<'_>) -> io::Result<Vec<u64>> {
///         let mut responses = Vec::new();
///         for command in batch.commands {
///             let data = command.data.clone();
///             self.0 += tokio::spawn(async move { data.len() as u64 }).await?; // any async work
///             responses.push(self.0);
///         }
///         Ok(responses)
///     }
///
///     async fn snapshot(&mut self) -> io::Result<Vec<u8>> {
///         Ok(self.0.to_string().into_bytes())
///     }
///
///     async fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
///         self.0 = io::read_to_string(from)?.parse().map_err(io::Error::other)?;
///         Ok(())
///     }
/// }
///
/// fn builder() -> Builder<BlockOn<Total>> {
///     Raft::builder(1, BlockOn(Total(0)))
/// }
/// ```
#[doc(alias = "async")]
#[derive(Debug, Default)]
pub struct BlockOn<M>(pub M);

impl<M: AsyncStateMachine> StateMachine for BlockOn<M> {
    type Response = M::Response;
    type Snapshot = M::Snapshot;

    /// The node calls [`apply_batch`](Self::apply_batch) instead.
    fn apply(&mut self, command: Command<'_>) -> M::Response {
        let batch = Batch { commands: &[command], upto: command.id };
        let mut responses = block_on(self.0.apply_batch(batch)).expect("the command failed");
        responses.pop().expect("a command has one response")
    }

    fn apply_batch(
        &mut self,
        batch: Batch<'_>,
        respond: &mut dyn FnMut(M::Response),
    ) -> io::Result<()> {
        block_on(self.0.apply_batch(batch))?.into_iter().for_each(respond);
        Ok(())
    }

    fn snapshot(&mut self) -> io::Result<M::Snapshot> {
        block_on(self.0.snapshot())
    }

    fn restore(&mut self, at: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        block_on(self.0.restore(at, from))
    }

    fn durable_applied(&self) -> Option<Index> {
        self.0.durable_applied()
    }

    fn follow_log(&mut self, log: DurableLog) -> bool {
        self.0.follow_log(log)
    }

    fn allows_log_recycling(&self) -> bool {
        self.0.allows_log_recycling()
    }

    fn needs_durable_log(command: &crate::Bytes) -> bool {
        M::needs_durable_log(command)
    }

    fn load_owner(&mut self) -> io::Result<Option<StoreId>> {
        block_on(self.0.load_owner())
    }

    fn store_owner(&mut self, owner: StoreId) -> io::Result<()> {
        block_on(self.0.store_owner(owner))
    }

    fn load_sessions(&mut self) -> io::Result<Option<SessionRows>> {
        block_on(self.0.load_sessions())
    }

    fn apply_with_sessions(&mut self, batch: SessionBatch<'_, M::Response>) -> io::Result<()> {
        block_on(self.0.apply_with_sessions(batch))
    }

    fn validate(command: &crate::Bytes) -> io::Result<()> {
        M::validate(command)
    }

    fn is_storage_full(&self) -> bool {
        self.0.is_storage_full()
    }

    fn needs_no_space(command: &crate::Bytes) -> bool {
        M::needs_no_space(command)
    }

    fn is_unique(command: &crate::Bytes) -> bool {
        M::is_unique(command)
    }

    fn allows_single_copy(command: &crate::Bytes) -> bool {
        M::allows_single_copy(command)
    }

    fn state_hash(&self) -> Option<StateHash> {
        self.0.state_hash()
    }

    fn membership_changed(&mut self, at: EntryId, membership: &Membership) {
        self.0.membership_changed(at, membership);
    }
}

fn block_on<T>(future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    Handle::try_current().map_err(io::Error::other)?.block_on(future)
}

impl<R> SessionBatch<'_, R> {
    /// Like [`run`](Self::run), for an [`AsyncStateMachine`].
    ///
    /// # Errors
    ///
    /// See [`run`](Self::run).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the batch is incomplete and the node stops.
    pub async fn run_async(
        mut self,
        mut apply: impl AsyncFnMut(Command<'_>) -> io::Result<R>,
    ) -> io::Result<SessionChanges> {
        while let Some(fresh) = self.next_fresh() {
            let response = apply(Command { id: fresh.id, data: &fresh.data }).await?;
            self.respond(&fresh, response);
        }
        Ok(self.finish())
    }
}
