//! The SQL migrations of a [`Db`](crate::Db), and the table that records them.

pub(super) mod empty_copy;

use kontiki::db::{Migrations, Rules};
use rusqlite::Connection;

use super::{Error, script};
use crate::{
    Abort, MIGRATIONS, Sqlite,
    tokens::{lazy_tokens, unquoted},
};

/// The scripts, of which the first leads to version 1.
#[derive(Clone, Debug, Default)]
pub(super) struct Scripts(Vec<String>);

impl Scripts {
    /// SQLite stores the text of a schema, which must not depend on how a file was checked out.
    pub(super) fn push(&mut self, sql: &str) {
        self.0.push(sql.trim_start_matches('\u{feff}').replace("\r\n", "\n"));
    }

    /// No migrations count as one that is empty, so that a later first one is reported as an edit.
    pub(super) fn numbered(&self) -> impl Iterator<Item = (u32, &str)> {
        (1..).zip(self.0.iter().map(String::as_str).chain(self.0.is_empty().then_some("")))
    }

    pub(super) fn version(&self) -> u32 {
        self.numbered().last().map_or(1, |(version, _)| version)
    }

    /// Whether a script after `version` may add a column of this name.
    pub(super) fn may_add(&self, version: u32, column: &str) -> bool {
        let mut pending = self.0.iter().skip(version as usize).flat_map(|sql| lazy_tokens(sql));
        pending.any(|token| unquoted(token).eq_ignore_ascii_case(column))
    }

    pub(super) fn to_migrations(&self) -> Migrations<Sqlite> {
        let mut migrations = Migrations::<Sqlite>::default();
        for (version, sql) in self.numbered() {
            let script = sql.to_owned();
            migrations
                .push(sql, move |tx, context| run(tx, version, &script, context.database_rules()));
        }
        migrations
    }

    /// Fails if the database has run another script for one of the versions. An unreadable record
    /// proves nothing: the database may be new, imported or about to be repaired.
    pub(super) fn check_unedited(&self, db: &Connection) -> Result<(), Error> {
        let select = format!("SELECT sql FROM {MIGRATIONS} WHERE version = ?");
        for (version, sql) in self.numbered() {
            if let Ok(applied) = db.query_one(&select, [version], |row| row.get::<_, String>(0))
                && applied != sql
            {
                return Err(Error::EditedMigration { version, applied });
            }
        }
        Ok(())
    }
}

pub(super) fn run(tx: &Connection, version: u32, sql: &str, rules: Rules) -> Result<(), Abort> {
    script::execute(tx, sql, rules)?;
    create_record(tx)?;
    tx.execute(&format!("INSERT OR REPLACE INTO {MIGRATIONS} VALUES (?, ?)"), (version, sql))?;
    Ok(())
}

fn create_record(tx: &Connection) -> rusqlite::Result<()> {
    tx.execute_batch(&format!(
        "CREATE TABLE IF NOT EXISTS {MIGRATIONS} (version INTEGER PRIMARY KEY, sql TEXT NOT NULL)"
    ))
}
