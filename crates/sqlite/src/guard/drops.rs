//! Finds a `DROP TABLE` whose implicit `DELETE` cascades into rows that were meant to survive.
//!
//! The final schema cannot show that, because a rebuild gives the copies the names of the dropped
//! tables. This module therefore follows the statements through SQLite's hooks. A cascade between empty
//! tables is harmless, as when a new cluster runs old migrations.

use rusqlite::{
    Connection,
    hooks::{AuthAction, AuthContext},
};

use super::foreign_keys::Cascade;
use crate::quoted;

/// The tables that one command has dropped.
#[derive(Default)]
pub(crate) struct Drops {
    dropped: Vec<String>,
    targets: Vec<Target>,
    /// The tables that the triggers of a cascade write to.
    triggered: Vec<String>,
    phase: Phase,
}

/// The progress of the latest `DROP TABLE`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Ended,
    /// SQLite is compiling the implicit `DELETE` and its actions.
    Compiling,
    /// The statement may be running, because no other was compiled since.
    Running,
}

/// A table into which a drop cascades.
struct Target {
    table: String,
    /// The position of the dropped table in [`Drops::dropped`].
    cause: usize,
    has_changed: bool,
    fate: Fate,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Untouched,
    /// It was copied or renamed, so its rows outlive its name.
    Used,
    Dropped,
}

impl Drops {
    pub(crate) fn is_empty(&self) -> bool {
        self.dropped.is_empty()
    }

    pub(crate) fn on_action(&mut self, context: &AuthContext<'_>) {
        use AuthAction::{AlterTable, Delete, DropTable, Insert, Read, Update};
        let (AlterTable { table_name, .. }
        | Delete { table_name }
        | DropTable { table_name }
        | Insert { table_name }
        | Read { table_name, .. }
        | Update { table_name, .. }) = context.action
        else {
            return;
        };
        match (context.action, self.phase) {
            (DropTable { .. }, _) => {
                self.set_fate(table_name, Fate::Dropped);
                self.dropped.push(table_name.to_owned());
                self.phase = Phase::Compiling;
            }
            // The removal from the schema is the last part of the statement.
            (Delete { table_name: "sqlite_master" }, Phase::Compiling) => {
                self.phase = Phase::Running;
            }
            _ if table_name.starts_with("sqlite_") => {}
            // An accessor is a trigger, whose effects the application has asked for.
            (Delete { .. } | Update { .. }, Phase::Compiling) if context.accessor.is_none() => {
                let cause = self.dropped.len() - 1;
                if self.dropped[cause] != table_name {
                    let table = table_name.to_owned();
                    self.targets.push(Target {
                        table,
                        cause,
                        has_changed: false,
                        fate: Fate::Untouched,
                    });
                }
            }
            (Insert { .. } | Delete { .. } | Update { .. }, Phase::Compiling) => {
                self.triggered.push(table_name.to_owned());
            }
            (_, Phase::Compiling) => {}
            // A trigger of the cascade can make a virtual table compile statements for its own tables.
            _ if self.may_be_shadow(table_name) => {}
            _ => {
                self.phase = Phase::Ended;
                self.set_fate(table_name, Fate::Used);
            }
        }
    }

    fn may_be_shadow(&self, name: &str) -> bool {
        let owner = name.rsplit_once('_').map(|(owner, _)| owner);
        self.triggered.iter().any(|table| Some(table.as_str()) == owner)
            && !self.targets.iter().any(|target| target.table.eq_ignore_ascii_case(name))
    }

    fn set_fate(&mut self, table: &str, fate: Fate) {
        for target in &mut self.targets {
            if target.fate == Fate::Untouched && target.table.eq_ignore_ascii_case(table) {
                target.fate = fate;
            }
        }
    }

    pub(crate) fn on_row_change(&mut self, table: &str) {
        for target in self.targets.iter_mut().filter(|_| self.phase == Phase::Running) {
            target.has_changed |= target.cause + 1 == self.dropped.len() && target.table == table;
        }
    }

    fn was_dropped(&self, table: &str) -> bool {
        self.dropped.iter().any(|dropped| dropped.eq_ignore_ascii_case(table))
    }

    /// Whether the key leads from a dropped table to one that was not dropped.
    pub(crate) fn leaves_child(&self, key: &Cascade) -> bool {
        self.was_dropped(&key.parent) && !self.was_dropped(&key.child)
    }

    /// Returns a key that has cascaded from a dropped table to one that was not dropped.
    pub(crate) fn find_orphans<'a>(&self, keys: &'a [Cascade]) -> Option<&'a Cascade> {
        keys.iter().find(|key| self.leaves_child(key) && self.has_cascaded_from(&key.parent))
    }

    /// Whether foreign keys were enforced when `table` was dropped, and had an action.
    fn has_cascaded_from(&self, table: &str) -> bool {
        self.targets.iter().any(|target| self.dropped[target.cause].eq_ignore_ascii_case(table))
    }

    /// Returns a cascade that has changed surviving rows. `keys` describes the final schema, and
    /// `were_rowless` is the result of [`rowless_tables`] before the command.
    pub(crate) fn find_loss(
        &self,
        tx: &Connection,
        keys: &[Cascade],
        were_rowless: &[String],
    ) -> rusqlite::Result<Option<Cascade>> {
        for target in self.targets.iter().filter(|target| target.fate != Fate::Dropped) {
            let parent = &self.dropped[target.cause];
            // SQLite reports no changes of a table without rowids. A new one may have been renamed.
            let rowless = rowless_tables(tx)?;
            let is_hidden = were_rowless.contains(&target.table)
                || keys
                    .iter()
                    .any(|key| self.has_cascaded_from(&key.parent) && rowless.contains(&key.child));
            if target.has_changed || (is_hidden && !is_rebuilt_empty(tx, parent)?) {
                return Ok(Some(Cascade { child: target.table.clone(), parent: parent.clone() }));
            }
        }
        Ok(None)
    }
}

/// Lists the `WITHOUT ROWID` tables. Only they have the columns of an index.
pub(crate) fn rowless_tables(tx: &Connection) -> rusqlite::Result<Vec<String>> {
    rowless_tables_after(tx, i64::MIN)
}

/// Like [`rowless_tables`], for the definitions that follow `rowid`.
pub(super) fn rowless_tables_after(tx: &Connection, rowid: i64) -> rusqlite::Result<Vec<String>> {
    const SQL: &str = "SELECT name FROM sqlite_schema AS tables WHERE ? < rowid AND type = 'table'
        AND EXISTS (SELECT * FROM pragma_index_info(tables.name))";
    tx.prepare(SQL)?.query_map([rowid], |row| row.get(0))?.collect()
}

fn is_rebuilt_empty(tx: &Connection, table: &str) -> rusqlite::Result<bool> {
    Ok(tx.table_exists(Some("main"), table)?
        && !tx.prepare(&format!("SELECT 1 FROM {}", quoted(table)))?.exists([])?)
}
