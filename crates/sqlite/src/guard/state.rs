//! What the guard knows, grouped by how long it stays valid.

use kontiki::db::{Interrupt, Rules};
use rusqlite::{
    Connection,
    hooks::{AuthAction, AuthContext},
};

use super::{
    drops::{Drops, rowless_tables},
    full_text::{Indexes, list_indexes},
};
use crate::legacy::Quirk;

const VIRTUAL_TABLES: &str = "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND rootpage = 0";

/// The state that the hooks share with the guard.
#[derive(Default)]
pub(super) struct Observed {
    pub(super) rules: Rules,
    pub(super) command: Findings,
    pub(super) full_text: Indexes,
    pub(super) connection: Residue,
}

/// What the hooks have seen during one command.
#[derive(Default)]
pub(super) struct Findings {
    /// Why a statement was not authorized.
    pub(super) denial: Option<&'static str>,
    pub(super) has_last_rowid: bool,
    pub(super) has_changed_tables: bool,
    pub(super) has_created_index: bool,
    pub(super) has_named_table: bool,
    /// Whether it has changed the statistics, or the schema in another way than by adding to it.
    pub(super) has_revised_schema: bool,
    /// Whether it may have dropped a trigger of the clock.
    pub(super) has_unwatched_table: bool,
    pub(super) drops: Drops,
    pub(super) interrupt: Option<Interrupt>,
}

/// What is known about the current transaction.
#[derive(Clone, Copy, Default)]
pub(super) struct Transaction {
    /// Whether any table has AUTOINCREMENT. `None` until the guard has looked.
    pub(super) has_sequences: Option<bool>,
    /// Whether it has changed the schema, which a rollback would undo.
    pub(super) has_changed_schema: bool,
}

/// What is known about the schema, until it changes.
pub(super) struct Schema {
    /// The tables without rowids.
    pub(super) rowless: Vec<String>,
    pub(super) has_virtual_tables: bool,
    /// The FTS3 and FTS4 tables that may have `automerge`.
    pub(super) full_text: Vec<String>,
}

/// What commands may have left in the connection, even if they were rolled back.
#[derive(Default)]
pub(super) struct Residue {
    /// Whether [`Quirk::TemporaryTriggers`] has let a command create a temporary trigger.
    pub(super) has_temporary_triggers: bool,
    /// Whether the query planner may have other statistics than the file.
    pub(super) has_analyzed: bool,
    /// Whether a command has tried to create the first table with AUTOINCREMENT.
    pub(super) has_created_sequences: bool,
    /// Whether the connection has seen a virtual table.
    pub(super) has_had_virtual_tables: bool,
    /// Whether the schema in memory may differ from the one that a new connection would read.
    pub(super) is_unsettled: bool,
    /// Whether the statement cache may hold a change of the schema.
    pub(super) has_compiled_definition: bool,
}

impl Observed {
    /// Records an action of a statement that is being compiled, whether or not it is allowed.
    pub(super) fn on_action(&mut self, context: &AuthContext<'_>) {
        let Self { rules, command, full_text, connection } = self;
        let action = context.action;
        command.has_changed_tables |=
            matches!(action, AuthAction::CreateTable { .. } | AuthAction::AlterTable { .. });
        command.has_created_index |= matches!(action, AuthAction::CreateIndex { .. });
        command.has_named_table |= names_table(action);
        command.has_revised_schema |=
            (changes_schema(action) && !is_addition(action)) || changes_statistics(action);
        command.has_unwatched_table |= !Quirk::UnsettledSchema.is_in(*rules)
            && matches!(action, AuthAction::DropTempTrigger { .. });
        command.drops.on_action(context);
        full_text.on_action(action);
        connection.has_compiled_definition |= is_definition(action);
        connection.has_analyzed |= changes_statistics(action);
        connection.is_unsettled |= changes_schema(action) || changes_statistics(action);
        connection.has_had_virtual_tables |= matches!(action, AuthAction::CreateVtable { .. });
        connection.has_created_sequences |=
            matches!(action, AuthAction::CreateTable { table_name: "sqlite_sequence" });
        connection.has_temporary_triggers |= Quirk::TemporaryTriggers.is_in(*rules)
            && matches!(action, AuthAction::Insert { .. })
            && context.database_name == Some("temp");
    }
}

impl Schema {
    pub(super) fn read(tx: &Connection) -> rusqlite::Result<Self> {
        let has_virtual_tables = tx.prepare(VIRTUAL_TABLES)?.exists([])?;
        let full_text = if has_virtual_tables { list_indexes(tx)? } else { Vec::new() };
        Ok(Self { rowless: rowless_tables(tx)?, has_virtual_tables, full_text })
    }
}

fn names_table(action: AuthAction<'_>) -> bool {
    use AuthAction::{AlterTable, CreateTable, CreateView, CreateVtable};
    matches!(
        action,
        CreateTable { .. } | CreateView { .. } | CreateVtable { .. } | AlterTable { .. }
    )
}

/// Whether `check` depends on having seen this action.
fn is_definition(action: AuthAction<'_>) -> bool {
    use AuthAction::{CreateIndex, DropTable, DropVtable};
    names_table(action)
        || matches!(action, CreateIndex { .. } | DropTable { .. } | DropVtable { .. })
}

fn is_addition(action: AuthAction<'_>) -> bool {
    use AuthAction::{CreateIndex, CreateTable, CreateTrigger, CreateView};
    matches!(
        action,
        CreateIndex { .. } | CreateTable { .. } | CreateTrigger { .. } | CreateView { .. }
    )
}

fn changes_schema(action: AuthAction<'_>) -> bool {
    use AuthAction::{CreateTrigger, DropIndex, DropTempTrigger, DropTrigger, DropView};
    is_definition(action)
        || matches!(
            action,
            CreateTrigger { .. }
                | DropIndex { .. }
                | DropTempTrigger { .. }
                | DropTrigger { .. }
                | DropView { .. }
        )
}

fn changes_statistics(action: AuthAction<'_>) -> bool {
    match action {
        AuthAction::Insert { table_name }
        | AuthAction::Update { table_name, .. }
        | AuthAction::Delete { table_name } => table_name.starts_with("sqlite_stat"),
        action => matches!(action, AuthAction::Analyze { .. }),
    }
}
