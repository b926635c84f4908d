//! Recognizes the migrations that only add plain definitions.
//!
//! After any other change, the guard checks the whole schema and reads it again, which makes a series of
//! migrations take quadratic time. Skipping that must not change any result. SQLite parses a new
//! definition as it does when it reads the schema, so both orders of events leave the same in memory.

use rusqlite::Connection;

use super::{clock::date_calls, state::Schema};

/// A definition with one of these may fail a check of the names or the foreign keys.
const SUSPECT: [&str; 3] = ["deferred", "_kontiki", "pragma_"];

/// The schema before a migration. SQLite has in memory what it would read from the file.
#[derive(Clone, Copy)]
pub(super) struct Baseline {
    pub(super) last_rowid: i64,
    pub(super) version: i64,
}

impl Baseline {
    /// Returns `None` if reading the schema again would connect virtual tables or apply statistics.
    pub(super) fn read(tx: &Connection, schema: &Schema) -> rusqlite::Result<Option<Self>> {
        if schema.has_virtual_tables || tx.table_exists(Some("main"), "sqlite_stat1")? {
            return Ok(None);
        }
        let last_rowid = "SELECT ifnull(max(rowid), 0) FROM main.sqlite_schema";
        Ok(Some(Self {
            last_rowid: tx.query_one(last_rowid, [], |row| row.get(0))?,
            version: tx.query_one("PRAGMA main.schema_version", [], |row| row.get(0))?,
        }))
    }

    /// Whether all definitions that were created since are plain. None may have been altered or dropped.
    pub(super) fn has_plain_additions(self, tx: &Connection) -> rusqlite::Result<bool> {
        let mut select = tx.prepare(
            "SELECT name, type, sql FROM main.sqlite_schema WHERE ? < rowid AND sql IS NOT NULL",
        )?;
        for definition in select.query_map([self.last_rowid], |row| row.try_into())? {
            let (name, kind, sql): (String, String, String) = definition?;
            let text = sql.to_ascii_lowercase();
            // SQLite parses `sqlite_sequence` before the table that precedes it in the file.
            if name.starts_with("sqlite_")
                || SUSPECT.iter().any(|part| text.contains(part))
                || (["table", "index"].contains(&&*kind)
                    && !date_calls(&sql, kind == "index").is_empty())
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
