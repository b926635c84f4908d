//! Follows the FTS3 and FTS4 indexes that have `automerge`.
//!
//! Such an index merges at the commit, under the name that it had when it was filled. If it was renamed or
//! dropped since, the commit fails on every node, where no command can be aborted. A transaction
//! therefore ends with the command that has filled one, and a rehearsal refuses the step that does both.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::{
    Connection,
    hooks::{Action, AuthAction},
};

use crate::{
    errors::{is_deterministic, rejection},
    quoted,
};

/// The row of an index's `_stat` table that has the setting.
const AUTOMERGE_ROW: i64 = 2;

/// SQLite does not merge after this many new leaves, each of which is a row of `_segments` or `_segdir`.
const HARMLESS_ROWS: u64 = 4;

/// What one command, or all migrations of one upgrade, have done to the indexes.
#[derive(Default)]
pub(super) struct Indexes {
    /// Those that may have `automerge`.
    merging: BTreeSet<String>,
    /// Whether one of them was renamed. The authorizer does not see its new name.
    has_renamed: bool,
    created: BTreeSet<String>,
    /// The number of rows that were added to the segments of each index.
    added: BTreeMap<String, u64>,
    /// Among the merging indexes that have lost their names, the one with the most added rows.
    orphan: Option<(u64, String)>,
}

impl Indexes {
    /// Call this before each step, with the result of [`merging_indexes`].
    pub(super) fn on_step(&mut self, merging: BTreeSet<String>) {
        self.merging.extend(merging);
    }

    pub(super) fn on_row_change(&mut self, action: Action, table: &str, rowid: i64) {
        match table.rsplit_once('_') {
            _ if action == Action::SQLITE_DELETE => {}
            Some((index, "segments" | "segdir")) => {
                *self.added.entry(index.to_owned()).or_default() += 1;
            }
            Some((index, "stat")) if rowid == AUTOMERGE_ROW => {
                self.merging.insert(index.to_owned());
                // It also applies to what the earlier commands of the transaction have added.
                *self.added.entry(index.to_owned()).or_default() += 1;
            }
            _ => {}
        }
    }

    /// An index writes its buffered terms before it renames or drops its internal tables.
    pub(super) fn on_action(&mut self, action: AuthAction<'_>) {
        match action {
            AuthAction::CreateVtable { table_name, .. } => {
                self.created.insert(table_name.to_owned());
            }
            AuthAction::AlterTable { table_name, .. } | AuthAction::DropTable { table_name } => {
                let Some(index) = table_name.strip_suffix("_segdir") else { return };
                let added = self.added.remove(index).unwrap_or(0);
                if self.may_merge(index) {
                    self.has_renamed |= matches!(action, AuthAction::AlterTable { .. });
                    self.orphan = self.orphan.take().max(Some((added, index.to_owned())));
                }
                self.merging.remove(index);
                self.created.remove(index);
            }
            _ => {}
        }
    }

    fn may_merge(&self, index: &str) -> bool {
        self.merging.contains(index) || (self.has_renamed && !self.created.contains(index))
    }

    /// Whether the commit may merge an index.
    pub(super) fn has_filled(&self) -> bool {
        self.added.keys().any(|index| self.may_merge(index))
    }

    /// A command may add more rows when it is applied, because the data can change meanwhile.
    pub(super) fn check_command(&self) -> rusqlite::Result<()> {
        self.check(0, "command")
    }

    /// An upgrade is committed on the data of its trial.
    pub(super) fn check_upgrade(&self) -> rusqlite::Result<()> {
        self.check(HARMLESS_ROWS, "upgrade")
    }

    fn check(&self, rows_max: u64, step: &str) -> rusqlite::Result<()> {
        match &self.orphan {
            Some((added, index)) if rows_max < *added => Err(rejection(&format!(
                "the full-text index {index} has automerge, so one {step} cannot write to it and then \
                 rename or drop it; write to it afterwards, or change the schema in a separate {step}"
            ))),
            _ => Ok(()),
        }
    }
}

/// Lists the virtual tables that have the internal tables of FTS3 or FTS4, with one for settings.
pub(super) fn list_indexes(tx: &Connection) -> rusqlite::Result<Vec<String>> {
    const SQL: &str = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage = 0
        AND name || '_stat' IN (SELECT name FROM sqlite_schema)
        AND name || '_segdir' IN (SELECT name FROM sqlite_schema)";
    tx.prepare(SQL)?.query_map([], |row| row.get(0))?.collect()
}

/// Returns those of `indexes` that have `automerge`.
pub(super) fn merging_indexes(
    tx: &Connection,
    indexes: &[String],
) -> rusqlite::Result<BTreeSet<String>> {
    let mut merging = BTreeSet::new();
    for index in indexes {
        let table = quoted(&format!("{index}_stat"));
        let sql =
            format!("SELECT 1 FROM {table} WHERE id = {AUTOMERGE_ROW} AND value /* kontiki */");
        match tx.prepare_cached(&sql).and_then(|mut select| select.exists([])) {
            Ok(true) => drop(merging.insert(index.clone())),
            // The tables of the application can have the same names.
            Err(error) if !is_deterministic(&error) => return Err(error),
            _ => {}
        }
    }
    Ok(merging)
}
