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

    fn configure(mut builder: Builder<Self>) -> Builder<Self> {
        builder.is_witness = true;
        builder.log_options(LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::default() })
    }
}
