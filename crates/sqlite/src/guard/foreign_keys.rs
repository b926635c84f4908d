//! Checks the foreign keys after a change of the schema, and suspends them to rebuild a table.

use std::collections::BTreeSet;

use rusqlite::{Connection, OptionalExtension as _, config::DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY};

use super::authorizer::LIBRARY_TABLE;
use crate::{Abort, ROWS, errors::rejection, tokens::tokens};

/// The tables whose definition contains the words of a deferred key, possibly in strings.
const MAYBE_DEFERRED: &str = "SELECT name, sql FROM sqlite_schema
    WHERE type = 'table' AND sql LIKE '%deferrable%initially%deferred%' ORDER BY name";

/// Each table, a table that it references, and whether a deletion there changes it.
const FOREIGN_KEYS: &str =
    "SELECT child.name, key.\"table\", on_delete NOT IN ('NO ACTION', 'RESTRICT')
    FROM sqlite_schema AS child, pragma_foreign_key_list(child.name) AS key
    WHERE child.type = 'table' ORDER BY 1, 2";

const VIOLATION: &str =
    "SELECT \"table\", parent FROM pragma_foreign_key_check ORDER BY 1, 2 LIMIT 1";

/// Runs `work` with foreign keys turned off, and then checks all of them. This is SQLite's
/// [procedure](https://www.sqlite.org/lang_altertable.html#otheralter) for rebuilding a table: dropping
/// the old table does not cascade. No other statement of `work` cascades either.
///
/// Outside of this function, `DROP TABLE` runs the `ON DELETE` actions of the tables that reference
/// the dropped one. It is aborted if they reach a table that remains, or the rows of a copy.
///
/// ```
/// use kontiki_sqlite::{Abort, rusqlite::Connection, without_foreign_keys};
///
/// fn require_names(tx: &Connection) -> Result<(), Abort> {
///     without_foreign_keys(tx, |tx| {
///         Ok(tx.execute_batch(
///             "CREATE TABLE new_users (id INTEGER PRIMARY KEY, name TEXT NOT NULL);
///              INSERT INTO new_users SELECT id, name FROM users;
///              DROP TABLE users;
///              ALTER TABLE new_users RENAME TO users",
///         )?)
///     })
/// }
/// ```
///
/// The tables that reference the rebuilt one need no change. Drop the views and the other tables'
/// triggers that use it first. Afterwards, create them again, along with its own indexes and
/// triggers.
///
/// The copy of an `AUTOINCREMENT` table continues after its highest remaining key. If deleted keys
/// must not be reused, read the old table's `seq` from `sqlite_sequence`, and insert and delete a
/// row with that key in the empty copy.
///
/// # Errors
///
/// Returns the error of `work`, or fails if a row refers to one that does not exist. Return that error
/// from the migration, so that it is rolled back.
#[doc(alias("rebuild", "foreign_keys_off"))]
pub fn without_foreign_keys<T, R>(
    tx: &Connection,
    work: impl FnOnce(&Connection) -> Result<T, Abort<R>>,
) -> Result<T, Abort<R>> {
    // Unlike the pragma, this setting can change within a transaction.
    let _restore = Restore { tx, was_enabled: tx.db_config(SQLITE_DBCONFIG_ENABLE_FKEY)? };
    tx.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, false)?;
    let missing_before = missing_parents(tx)?;
    let result = work(tx)?;
    if let Some(parent) =
        missing_parents(tx)?.iter().find(|parent| !missing_before.contains(parent))
    {
        return Err(Abort::Invalid(format!(
            "a foreign key refers to the missing table {parent}; rename the copy, and not the old table"
        )));
    }
    match tx.query_row(VIOLATION, [], |row| <(String, String)>::try_from(row)).optional()? {
        Some((child, parent)) => Err(Abort::Invalid(format!(
            "FOREIGN KEY constraint failed: a row of {child} refers to a missing row of {parent}"
        ))),
        None => Ok(result),
    }
}

/// SQLite's own check passes such a key while its table is empty.
fn missing_parents(tx: &Connection) -> rusqlite::Result<Vec<String>> {
    let sql = format!(
        "SELECT \"table\" FROM ({FOREIGN_KEYS}) WHERE lower(\"table\") NOT IN (SELECT lower(name) FROM sqlite_schema) ORDER BY 1"
    );
    tx.prepare(&sql)?.query_map([], |row| row.get(0))?.collect()
}

/// Also restores the setting after a panic, which a node survives while it tries a migration.
struct Restore<'a> {
    tx: &'a Connection,
    was_enabled: bool,
}

impl Drop for Restore<'_> {
    fn drop(&mut self) {
        // It only fails for an unknown option.
        drop(self.tx.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, self.was_enabled));
    }
}

/// A foreign key through which a deletion in `parent` changes `child`.
pub(crate) struct Cascade {
    pub(crate) child: String,
    pub(crate) parent: String,
}

impl Cascade {
    pub(super) fn rejection(&self) -> rusqlite::Error {
        let Self { child, parent } = self;
        rejection(&format!(
            "dropping the table {parent} would delete or change the rows of {child}; \
             rebuild tables within `kontiki_sqlite::without_foreign_keys`"
        ))
    }
}

/// Rejects the foreign keys that cannot be replicated, and returns those that cascade. Unless it
/// `is_exact`, any text with the right words counts as a deferred key.
pub(crate) fn check_definitions(tx: &Connection, is_exact: bool) -> rusqlite::Result<Vec<Cascade>> {
    for table in tx.prepare(MAYBE_DEFERRED)?.query_map([], |row| row.try_into())? {
        let (table, sql): (String, String) = table?;
        if !is_exact || has_deferred_key(&sql) {
            return Err(rejection(&format!(
                "the table {table} has a deferred foreign key, which cannot be checked for each \
                 command; remove INITIALLY DEFERRED"
            )));
        }
    }
    let mut cascades = Vec::new();
    for key in tx.prepare(FOREIGN_KEYS)?.query_map([], |row| row.try_into())? {
        let (child, parent, is_cascading): (String, String, bool) = key?;
        if parent.eq_ignore_ascii_case(ROWS) {
            return Err(rejection(LIBRARY_TABLE));
        }
        cascades.extend(is_cascading.then_some(Cascade { child, parent }));
    }
    Ok(cascades)
}

/// A virtual table writes to its internal tables at the commit, where no single command can be aborted.
pub(crate) fn check_parents(tx: &Connection) -> rusqlite::Result<()> {
    let mut parents = BTreeSet::new();
    for parent in tx.prepare(FOREIGN_KEYS)?.query_map([], |row| row.get::<_, String>(1))? {
        parents.insert(parent?);
    }
    let mut select = tx.prepare("SELECT 1 FROM pragma_table_list(?) WHERE type = 'shadow'")?;
    for parent in parents {
        if select.exists([&parent])? {
            return Err(rejection(&format!(
                "a foreign key cannot reference the internal table {parent}"
            )));
        }
    }
    Ok(())
}

fn has_deferred_key(sql: &str) -> bool {
    let sql = sql.to_ascii_lowercase();
    tokens(&sql)
        .windows(4)
        .any(|words| words[0] != "not" && words[1..] == ["deferrable", "initially", "deferred"])
}
