//! Returns the unused space of one node's database to its disk.

use std::{io, time::Duration};

use kontiki_raft::NodeId;
use tokio::time::{Instant, sleep};

use super::{
    Database, Persistent, Transactional,
    error::{catch_engine_panic, corruption},
    interrupt::InterruptOnDrop,
};
use crate::{
    Raft, ReadError,
    api::client_session::{DEFAULT_TIMEOUT, deadline_after},
};

/// How long the first attempt to release the space waits for views. Each further one doubles that.
const PATIENCE_MIN: Duration = Duration::from_millis(125);
const PATIENCE_MAX: Duration = Duration::from_secs(1);

/// Commands get this multiple of an attempt's time before the next one.
const PAUSE_FACTOR: u32 = 4;

/// A [`Database`] that can shrink its files. No commands are applied during its methods.
pub trait Vacuum: Database {
    /// Atomically rewrites the database without its unused space. Open views stay valid, and nothing
    /// changes that a command can observe. It should fail soon after `is_canceled` returns true.
    ///
    /// # Errors
    ///
    /// Fails with [`io::ErrorKind::StorageFull`] before it fills the disk. The database must stay usable.
    fn compact(&self, is_canceled: impl Fn() -> bool + Clone + Send + 'static) -> io::Result<()>;

    /// Shortens the files to their contents. Returns `false` if views still prevent that after `patience`.
    ///
    /// # Errors
    ///
    /// Fails if the disk fails.
    fn truncate_files(&self, patience: Duration) -> io::Result<bool>;
}

/// The reason that a database has not shrunk. Its contents are unchanged, and the node keeps running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VacuumError {
    /// The node has stopped, is overloaded, or has no usable copy.
    #[error(transparent)]
    Node(#[from] ReadError),
    /// The disk has no room for the temporary files.
    #[error("cannot vacuum the database: {0}; add space, or delete more rows")]
    NoSpace(String),
    /// The database was rewritten, but views or queries have held on to its space for 30 seconds.
    #[error(
        "the database was compacted, but a view or a long query still uses its space; vacuum it \
         again when that has ended"
    )]
    InUse,
    /// The database cannot be read or written.
    #[error("cannot vacuum the database")]
    Io(#[source] io::Error),
}

impl<A: Transactional<D>, D: Vacuum> Raft<Persistent<A, D>> {
    /// Shrinks this node's copy to the size of its contents, which stay equal to those of the other
    /// members. Call it on one node at a time. It needs no quorum.
    ///
    /// A leader first transfers its leadership, if it can. The node keeps voting, but **its own requests
    /// wait** while the database is rewritten.
    ///
    /// # Errors
    ///
    /// Fails if the disk lacks room or fails, a view stays open, or the node stops.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future interrupts the work, and leaves the contents unchanged.
    #[doc(alias("compact", "shrink", "defragment"))]
    pub async fn vacuum_database(&self) -> Result<(), VacuumError> {
        let id = self.identity().id;
        if self.read_stale(move |machine| machine.has_successor(id)).await? {
            // It fails at once on a follower. A leader whose transfer fails can only pause.
            drop(self.transfer_leadership(None).await);
        }
        let abandoned = InterruptOnDrop::default();
        let interrupt = abandoned.interrupt();
        let compact = move |machine: &Persistent<A, D>| {
            let _excused = machine.shared.excuse.begin(Duration::MAX);
            let stopping = machine.interrupt.clone();
            let is_canceled = move || interrupt.is_set() || stopping.is_set();
            let compacted = machine.maintain(|database| database.compact(is_canceled));
            // A failed rewrite also leaves space behind.
            let released = machine.maintain(|database| database.truncate_files(PATIENCE_MIN));
            compacted.and(released)
        };
        let mut is_released = self.read_stale(compact).await??;
        let deadline = deadline_after(DEFAULT_TIMEOUT);
        let mut patience = PATIENCE_MIN;
        while !is_released {
            if deadline <= Instant::now() {
                return Err(VacuumError::InUse);
            }
            sleep(patience * PAUSE_FACTOR).await;
            patience = PATIENCE_MAX.min(patience * 2);
            let release = move |machine: &Persistent<A, D>| {
                machine.maintain(|database| database.truncate_files(patience))
            };
            is_released = self.read_stale(release).await??;
        }
        Ok(())
    }
}

impl<A: Transactional<D>, D: Database> Persistent<A, D> {
    /// Whether a member other than `id` could lead.
    fn has_successor(&self, id: NodeId) -> bool {
        let membership = &self.membership;
        let mut others = membership.members.iter().filter(|member| member.id != id);
        others.any(|member| membership.is_voter(member.id) && !member.is_witness())
    }

    fn maintain<T>(&self, work: impl FnOnce(&D) -> io::Result<T>) -> Result<T, VacuumError> {
        // New views would keep the space in use.
        self.shared.queries.views.revoke();
        catch_engine_panic(|| work(&self.database)).map_err(|error| {
            if error.kind() == io::ErrorKind::StorageFull {
                return VacuumError::NoSpace(error.to_string());
            }
            // The error may come from a temporary file, so it is no proof.
            if corruption(&error).is_some() {
                self.inspector.suspect(self.database.verifier());
            }
            VacuumError::Io(error)
        })
    }
}
