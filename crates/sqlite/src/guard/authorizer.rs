//! Decides which actions a statement may perform.
//!
//! The reasons are stored as the results of aborted commands, so they must not change.

use kontiki::db::Rules;
use rusqlite::hooks::AuthAction;

use super::RESET_TABLE;
use crate::{ROWS, legacy::Quirk};

/// Pragmas that only describe or check the contents. SQLite itself runs the last three, in
/// `ALTER TABLE` and in virtual tables.
const HARMLESS_PRAGMAS: [&str; 9] = [
    "table_info",
    "table_xinfo",
    "index_info",
    "index_xinfo",
    "foreign_key_list",
    "foreign_key_check",
    "quick_check",
    "data_version",
    "page_size",
];

const DBSTAT: &str = "dbstat differs between nodes; read it in a query";
const TEMPORARY: &str = "temporary objects are lost at a restart; use a WITH clause or a table";
pub(super) const LIBRARY_TABLE: &str = "the table _kontiki belongs to the library";

/// Returns why a command must not perform an action on `database` under `rules`.
pub(super) fn denial(
    rules: Rules,
    action: AuthAction<'_>,
    database: Option<&str>,
) -> Option<&'static str> {
    let is_temporary = database == Some("temp");
    match action {
        // SQLite announces `CREATE TRIGGER temp.name` as an ordinary trigger.
        AuthAction::Insert { .. } if is_temporary && !Quirk::TemporaryTriggers.is_in(rules) => {
            Some(TEMPORARY)
        }
        AuthAction::Pragma { pragma_name, .. }
            if !Quirk::GenericPragmaRemedy.is_in(rules)
                && pragma_name.to_ascii_lowercase().ends_with("foreign_keys") =>
        {
            Some("this PRAGMA is not replicated; use `kontiki_sqlite::without_foreign_keys`")
        }
        AuthAction::Read { table_name, .. }
        | AuthAction::Update { table_name, .. }
        | AuthAction::Insert { table_name }
        | AuthAction::Delete { table_name }
        | AuthAction::DropTable { table_name }
        | AuthAction::CreateIndex { table_name, .. }
        | AuthAction::CreateTrigger { table_name, .. }
        | AuthAction::AlterTable { table_name, .. }
            if table_name.eq_ignore_ascii_case(ROWS)
                || table_name.eq_ignore_ascii_case(RESET_TABLE) =>
        {
            Some(LIBRARY_TABLE)
        }
        AuthAction::Update { table_name: "sqlite_sequence", column_name: "seq" }
        | AuthAction::Insert { table_name: "sqlite_sequence" }
            if Quirk::ReadOnlySequences.is_in(rules) =>
        {
            Some("sqlite_sequence cannot be set; insert and delete a row with that key")
        }
        AuthAction::Read { table_name: name, .. }
        | AuthAction::CreateVtable { module_name: name, .. }
            if name == "dbstat"
                || (name.eq_ignore_ascii_case("dbstat")
                    && !Quirk::CaseSensitiveDbstat.is_in(rules)) =>
        {
            Some(DBSTAT)
        }
        AuthAction::CreateTable { .. }
        | AuthAction::CreateView { .. }
        | AuthAction::CreateVtable { .. }
            if is_temporary =>
        {
            Some(TEMPORARY)
        }
        AuthAction::CreateTempTable { .. }
        | AuthAction::CreateTempView { .. }
        | AuthAction::CreateTempTrigger { .. } => Some(TEMPORARY),
        action => connection_denial(action),
    }
}

/// Returns why an action would outlast its command or its query.
pub(crate) fn connection_denial(action: AuthAction<'_>) -> Option<&'static str> {
    match action {
        AuthAction::Transaction { .. } | AuthAction::Savepoint { .. } => {
            Some("each command is already a transaction; return `Abort` to roll it back")
        }
        AuthAction::Attach { .. } | AuthAction::Detach { .. } => {
            Some("attached databases are not replicated")
        }
        AuthAction::Pragma { pragma_name, .. }
            if !HARMLESS_PRAGMAS.iter().any(|name| name.eq_ignore_ascii_case(pragma_name)) =>
        {
            Some("this PRAGMA is not replicated; set connection options in `Sqlite::open_with`")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::hooks::TransactionOperation;

    use super::*;

    #[test]
    fn each_rule_set_keeps_its_decisions() {
        use AuthAction::{Attach, CreateTable, Delete, Insert, Pragma, Read, Transaction, Update};
        let pragma = |pragma_name| Pragma { pragma_name, pragma_value: None };
        let read = |table_name| Read { table_name, column_name: "" };
        let sequence = Update { table_name: "sqlite_sequence", column_name: "seq" };
        // A part of the reason under each rule set. It is empty if the action is allowed.
        let cases = [
            (Insert { table_name: "notes" }, "main", [""; 3]),
            (Delete { table_name: "_KONTIKI" }, "main", ["belongs to"; 3]),
            (read("_kontiki_reset"), "temp", ["belongs to"; 3]),
            (read("dbstat"), "main", ["dbstat differs"; 3]),
            (read("DBSTAT"), "main", ["", "", "dbstat differs"]),
            (sequence, "main", ["cannot be set", "cannot be set", ""]),
            (Delete { table_name: "sqlite_sequence" }, "main", [""; 3]),
            (CreateTable { table_name: "notes" }, "temp", ["temporary"; 3]),
            (Insert { table_name: "sqlite_temp_master" }, "temp", ["", "temporary", "temporary"]),
            (pragma("TABLE_INFO"), "main", [""; 3]),
            (pragma("cache_size"), "main", ["open_with"; 3]),
            (
                pragma("foreign_keys"),
                "main",
                ["open_with", "without_foreign_keys", "without_foreign_keys"],
            ),
            (Transaction { operation: TransactionOperation::Begin }, "main", ["already a"; 3]),
            (Attach { filename: "other" }, "main", ["attached"; 3]),
        ];
        for (action, database, reasons) in cases {
            for (rules, part) in
                [Rules::FIRST, Rules::SECOND, Rules::THIRD].into_iter().zip(reasons)
            {
                let found = denial(rules, action, Some(database));
                let is_expected =
                    found.map_or(part.is_empty(), |why| !part.is_empty() && why.contains(part));
                assert!(is_expected, "{action:?} under {rules}: {found:?}");
            }
        }
    }
}
