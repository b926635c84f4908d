//! Starting a witness, which has no state machine.

use std::io;

use kontiki_log::LogOptions;
use kontiki_raft::EntryId;

use crate::{Builder, Command, Raft, StateMachine};

/// A witness purges its log continuously, so small segments bound its disk usage.
const SEGMENT_BYTES: u64 = 2 << 20;

/// Takes the place of the state machine on a witness: a member that votes, but stores no commands
/// and never leads. See [`Raft::witness`].
#[doc(alias("arbiter", "tiebreaker"))]
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Witness;

impl Raft<Witness> {
    /// Returns a builder for a witness.
    ///
    /// To join a cluster, add the witness with [`Change::add_witness`](crate::Change::add_witness)
    /// and call [`join`](Builder::join). To bootstrap one, call [`bootstrap`](Builder::bootstrap) and
    /// [`bootstrap_witness`](Builder::bootstrap_witness) as on the other members.
    ///
    /// The handle reports the status. Proposals, reads and membership changes fail with
    /// [`NotLeader`](crate::Rejection::NotLeader).
    ///
    /// A cluster can have one witness, and a member never changes between witness and data node. A
    /// witness needs a durable disk. It stores its term, its vote, recent entry IDs and the
    /// membership, including each member's context. When you read contexts, skip the witness or use
    /// [`Member::metadata`](crate::Member::metadata).
    ///
    /// Writes normally wait for both data nodes. Once one has been down or behind for half an
    /// election timeout, the leader commits with the witness instead. While that node catches up,
    /// each write can be delayed by about an election timeout. Two data nodes detect that their
    /// states have diverged, but cannot decide which is correct.
    ///
    /// This bootstraps a cluster with a witness:
    ///
    /// ```rust,no_run
    /// use kontiki::{Raft, StartError, StateMachine, Witness};
    ///
    /// const MEMBERS: [(u64, &str); 3] = [(1, "a:7001"), (2, "b:7001"), (3, "w:7001")];
    ///
    /// async fn data_node<S: StateMachine>(id: u64, machine: S) -> Result<Raft<S>, StartError> {
    ///     let builder = Raft::builder(id, machine).data_dir("data");
    ///     builder.bootstrap(MEMBERS).bootstrap_witness(3).start().await
    /// }
    ///
    /// async fn witness() -> Result<Raft<Witness>, StartError> {
    ///     Raft::witness().data_dir("data").bootstrap(MEMBERS).bootstrap_witness(3).start().await
    /// }
    /// ```
    ///
    /// This adds one to an existing cluster:
    ///
    /// ```rust,no_run
    /// use kontiki::{Change, ChangeSet, ProposeError, Raft, StartError, StateMachine, Witness};
    ///
    /// async fn add<S: StateMachine>(raft: &Raft<S>) -> Result<(), ProposeError> {
    ///     raft.change_membership(ChangeSet::one(Change::add_witness("w:7001"))).await.map(drop)
    /// }
    ///
    /// async fn join() -> Result<Raft<Witness>, StartError> {
    ///     Raft::witness().data_dir("data").listen("w:7001").join(["a:7001", "b:7001"]).start().await
    /// }
    /// ```
    pub fn witness() -> Builder<Witness> {
        Self::builder(0, Witness)
    }
}

impl StateMachine for Witness {
    type Response = ();
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: Command<'_>) {
        unreachable!("a witness was asked to apply {}", command.id);
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn restore(&mut self, _: EntryId, _: &mut dyn io::Read) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// A witness applies nothing, so it never learns that a rollback has become impossible.
    fn allows_log_recycling(&self) -> bool {
        false
    }

    fn configure(mut builder: Builder<Self>) -> Builder<Self> {
        builder.is_witness = true;
        builder.log_options(LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::default() })
    }
}
