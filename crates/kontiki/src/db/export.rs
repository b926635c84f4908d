//! Copies a database into a file that other programs can use, whatever the type of the state machine.

use std::{fmt, io, sync::Arc};

use super::{
    Database, ExportFn, MaintenanceError, Persistent, Transactional, error::catch_engine_panic,
};
use crate::{Raft, StateMachine, typed::execute::Client};

/// Captures the database of a state machine whose type the caller cannot name.
pub(super) struct Exporter<S>(pub(super) fn(&S) -> Result<Export, MaintenanceError>);

/// A view of a database that is ready to be written. The database cannot reuse space while it exists.
pub struct Export {
    version: u32,
    write: ExportFn,
}

impl Export {
    pub(super) fn of<A: Transactional<D>, D: Database>(
        machine: &Persistent<A, D>,
    ) -> Result<Self, MaintenanceError> {
        let view = machine.view().map_err(|error| MaintenanceError::Unreadable(Arc::new(error)))?;
        let write = D::plain_exporter(view).ok_or(MaintenanceError::NoExport)?;
        Ok(Self { version: machine.cluster_version(), write })
    }

    /// Returns the version of the schema.
    #[must_use]
    pub const fn version(&self) -> u32 {
        self.version
    }

    /// Writes the file. Performs blocking I/O.
    ///
    /// # Errors
    ///
    /// Fails if the database is corrupt, its disk has no room for a temporary copy, or `to` fails.
    pub fn write_to(self, to: &mut dyn io::Write) -> io::Result<()> {
        catch_engine_panic(|| (self.write)(to))
    }
}

impl fmt::Debug for Export {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Export").field("version", &self.version).finish_non_exhaustive()
    }
}

impl<S: StateMachine> Raft<S> {
    /// Prepares an ordinary database file with every write that was acknowledged before this call, and
    /// without the library's rows. Works on any node, while commands continue.
    ///
    /// # Errors
    ///
    /// Fails if the state machine is not [`Persistent`], its adapter has no such format, this node's copy is
    /// unreadable, or no quorum is reachable.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn try_export_database(&self) -> Result<Export, MaintenanceError> {
        let client = self.extension().and_then(|extension| extension.downcast_ref::<Client>());
        let exporter = client.and_then(|client| client.exporter.as_ref()?.downcast_ref());
        let &Exporter::<S>(capture) = exporter.ok_or(MaintenanceError::NoDatabase)?;
        self.read(capture).await?
    }
}
