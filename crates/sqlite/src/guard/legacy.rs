//! The steps of the guard that only [`Quirk`]s need.

use rusqlite::Connection;

use super::{
    Guard, Step, drop_temporary_triggers,
    drops::Drops,
    flush,
    foreign_keys::{self, Cascade},
};
use crate::{errors::rejection, legacy::Quirk};

impl Guard {
    /// Replaces [`settle`](Self::settle) between transactions, for [`Quirk::UnsettledSchema`].
    pub(super) fn reload_after_analyze(&self, connection: &Connection) -> rusqlite::Result<()> {
        if self.shared.observed().connection.has_analyzed {
            connection.flush_prepared_statement_cache();
            self.trusted(|| connection.execute_batch("PRAGMA writable_schema = reset"))?;
            self.shared.observed().connection.has_analyzed = false;
        }
        Ok(())
    }

    /// Drops what [`Quirk::TemporaryTriggers`] has let earlier commands create. A rollback brings them
    /// back, so the flag stays set.
    pub(super) fn drop_leftover_triggers(&self, tx: &Connection) -> rusqlite::Result<()> {
        let has_any = self.shared.observed().connection.has_temporary_triggers;
        if has_any { drop_temporary_triggers(tx, "*") } else { Ok(()) }
    }

    /// A full-text index would write an earlier command's terms later, and set the last rowid.
    pub(super) fn flush_late(&self, tx: &Connection) -> rusqlite::Result<()> {
        if self.has(Quirk::LateFlush) && self.has_virtual_tables() { flush(tx) } else { Ok(()) }
    }

    /// The check of [`Quirk::RoughForeignKeys`].
    pub(super) fn check_foreign_keys_roughly(
        &self,
        tx: &Connection,
        drops: &Drops,
    ) -> rusqlite::Result<()> {
        // A migration that the first rules have rejected has no result yet, so it may now succeed.
        if self.step.get() != Step::Command {
            let keys = foreign_keys::check_definitions(tx, true)?;
            return drops.find_orphans(&keys).map_or(Ok(()), |key| Err(key.rejection()));
        }
        let keys = foreign_keys::check_definitions(tx, false)?;
        let Some(Cascade { child, parent }) = keys.iter().find(|key| drops.leaves_child(key))
        else {
            return Ok(());
        };
        Err(rejection(&format!(
            "dropping the table {parent} would delete or change the rows of {child}; \
             rebuild {child} too, and drop it first"
        )))
    }
}
