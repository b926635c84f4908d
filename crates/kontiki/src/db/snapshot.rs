//! The snapshots of a database.
//!
//! ```text
//!   "KTDB" │ length of the engine's name (1) │ that name │ the state row │ the engine's export
//! ```

use std::{fmt, io};

use super::{Database, DatabaseError, rows::State};
use crate::SnapshotWriter;

const MAGIC: [u8; 4] = *b"KTDB";

/// The captured state of a [`Persistent`](super::Persistent) state machine.
pub struct DatabaseSnapshot<D: Database> {
    pub(super) state: State,
    pub(super) view: D::View,
}

impl<D: Database> SnapshotWriter for DatabaseSnapshot<D> {
    fn write_to(self, to: &mut dyn io::Write) -> io::Result<()> {
        let length = u8::try_from(D::ENGINE.len()).map_err(io::Error::other)?;
        to.write_all(
            &[&MAGIC[..], &[length], D::ENGINE.as_bytes(), &self.state.encode()].concat(),
        )?;
        D::export(self.view, to)
    }
}

/// Reads everything before the export, and checks that `D` can import it.
pub(super) fn read_header<D: Database>(from: &mut dyn io::Read) -> Result<State, DatabaseError> {
    let mut prefix = [0; MAGIC.len() + 1];
    from.read_exact(&mut prefix)?;
    let [magic @ .., length] = prefix;
    let mut engine = Vec::new();
    if magic == MAGIC {
        engine.resize(length.into(), 0);
        from.read_exact(&mut engine)?;
    }
    if engine != D::ENGINE.as_bytes() {
        let found = String::from_utf8_lossy(&engine).into_owned();
        return Err(DatabaseError::Engine { found, expected: D::ENGINE });
    }
    let mut state = [0; State::BYTES];
    from.read_exact(&mut state)?;
    State::decode(&state).ok_or(DatabaseError::Corrupt)
}

impl<D: Database> fmt::Debug for DatabaseSnapshot<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DatabaseSnapshot").field("state", &self.state).finish_non_exhaustive()
    }
}
