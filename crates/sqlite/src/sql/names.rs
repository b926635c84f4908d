//! Keeps SQLite from taking an unknown name in double quotes for a string.
//!
//! Turning that off in SQLite would also break the strings of existing views and triggers. A statement's
//! own names are therefore put in backticks, which never enclose a string.

use rusqlite::{Connection, Error, ffi};

use super::{
    Output, Statement,
    statement::{Budget, compile},
};
use crate::{
    Abort,
    errors::{extended_code, is_deterministic, rejection},
    quoted,
    tokens::{replaced, span, unquoted, whole_tokens},
};

const UNKNOWN_COLUMN: &str = "no such column: ";

/// Parts of the messages for a statement that no schema can make valid.
const SYNTAX_ERRORS: [&str; 3] = ["syntax error", "incomplete input", "unrecognized token"];

impl Statement {
    /// Like [`run`](Self::run), but a text in double quotes is always a name.
    pub(super) fn run_strictly(
        &self,
        db: &Connection,
        budget: &mut Budget,
    ) -> rusqlite::Result<Output> {
        let Some(strict) = self.in_backticks() else { return self.run(db, budget) };
        // SQLite stores the text of a definition.
        if self.starts_with(&["create", "alter"]) {
            compile(db, &strict).map_err(|error| self.explain(db, &strict, error))?;
            return self.run(db, budget);
        }
        let result = self.run_as(&strict, db, budget);
        let mut output = result.map_err(|error| self.explain(db, &strict, error))?;
        // An expression is named after its text.
        if output.columns.iter().any(|name| name.contains('`')) {
            let original = db.prepare(self.text())?;
            let names = (0..original.column_count()).map(|at| Ok(original.column_name(at)?.into()));
            output.columns = names.collect::<rusqlite::Result<_>>()?;
        }
        Ok(output)
    }

    /// Like [`run_strictly`](Self::run_strictly), and also checks a new view, trigger or column, which
    /// SQLite resolves only later. The definition differs from the statement's, so discard it.
    pub(super) fn rehearse(&self, tx: &Connection, budget: &mut Budget) -> Result<Output, Abort> {
        let strict = self.in_backticks().filter(|_| self.has_unresolved_names());
        let Some(strict) = strict else {
            return self.run_strictly(tx, budget).map_err(|error| self.abort(tx, error));
        };
        let output = self.run_as(&strict, tx, budget).map_err(|error| {
            if self.has_unknown_name(&error) {
                Abort::Outdated(with_advice(&error).to_string())
            } else {
                self.abort(tx, error)
            }
        })?;
        if self.starts_with(&["alter"]) {
            return Ok(output);
        }
        for sql in uses_of_latest_definition(tx)? {
            match compile(tx, &sql) {
                Err(error) if !is_deterministic(&error) => return Err(error.into()),
                Err(error) if self.has_unknown_name(&error) => {
                    return Err(Abort::Outdated(with_advice(&error).to_string()));
                }
                _ => {}
            }
        }
        Ok(output)
    }

    /// Converts an error of this statement.
    pub(super) fn abort(&self, db: &Connection, error: Error) -> Abort {
        if self.needs_other_schema(db, &error) {
            Abort::Outdated(error.to_string())
        } else {
            Abort::Database(error)
        }
    }

    /// Whether the statement has failed with `error` because of something that a migration may change.
    pub(super) fn needs_other_schema(&self, db: &Connection, error: &Error) -> bool {
        let is_about_schema = |error: Error| {
            extended_code(&error) == Some(ffi::SQLITE_ERROR)
                && !SYNTAX_ERRORS.iter().any(|part| message(&error).contains(part))
        };
        matches!(extended_code(error), None | Some(ffi::SQLITE_ERROR))
            && compile(db, self.in_backticks().as_deref().unwrap_or(self.text()))
                .is_err_and(is_about_schema)
    }

    /// Returns a query without rows that compiles only if this one has `column`.
    pub(super) fn selecting(&self, column: &str) -> Self {
        let mut tokens = whole_tokens(self.text());
        while tokens.pop_if(|last| *last == ";").is_some() {}
        let sql =
            format!("SELECT {} FROM ({}) LIMIT 0", quoted(column), span(self.text(), &tokens));
        Self { sql, params: self.params.clone() }
    }

    pub(super) fn in_backticks(&self) -> Option<String> {
        in_backticks(self.text())
    }

    /// Keeps the `strict` text out of the `error` that it has caused.
    fn explain(&self, db: &Connection, strict: &str, error: Error) -> Error {
        if extended_code(&error) != Some(ffi::SQLITE_ERROR) || compile(db, strict).is_ok() {
            return error;
        }
        compile(db, self.text()).err().unwrap_or_else(|| with_advice(&error))
    }

    fn has_unknown_name(&self, error: &Error) -> bool {
        message(error).split_once(UNKNOWN_COLUMN).is_some_and(|(_, name)| {
            whole_tokens(self.text())
                .iter()
                .any(|token| is_quoted(token) && unquoted(token) == name)
        })
    }

    /// Whether it has double quotes in a part that compiling it does not check.
    pub(super) fn has_unresolved_names(&self) -> bool {
        let is_kind =
            |token: &&str| ["view", "trigger"].iter().any(|kind| kind.eq_ignore_ascii_case(token));
        let defines_body = || {
            self.starts_with(&["create"]) && whole_tokens(self.text()).get(1).is_some_and(is_kind)
        };
        self.sql.contains('"') && (self.starts_with(&["alter"]) || defines_body())
    }
}

/// Returns `None` if `sql` has no double quotes.
pub(super) fn in_backticks(sql: &str) -> Option<String> {
    let convert =
        |token: &str| is_quoted(token).then(|| format!("`{}`", unquoted(token).replace('`', "``")));
    sql.contains('"').then(|| replaced(sql, convert))
}

/// A text without its closing quote must stay a syntax error.
fn is_quoted(token: &str) -> bool {
    token.starts_with('"') && token.ends_with('"') && token.matches('"').count().is_multiple_of(2)
}

/// Returns statements that compile the newest view or trigger.
fn uses_of_latest_definition(tx: &Connection) -> rusqlite::Result<[String; 4]> {
    let latest = "SELECT tbl_name FROM sqlite_schema ORDER BY rowid DESC LIMIT 1";
    let name: String = tx.query_one(latest, [], |row| row.get(0))?;
    let mut select = tx.prepare("SELECT name FROM pragma_table_info(?)")?;
    let assignment = |row: &rusqlite::Row<'_>| Ok(quoted(&row.get::<_, String>(0)?) + " = NULL");
    // A view that does not compile has no columns.
    let assignments: rusqlite::Result<Vec<_>> = select.query_map([&name], assignment)?.collect();
    let assignments = assignments.unwrap_or_default().join(", ");
    let table = quoted(&name);
    Ok([
        format!("SELECT * FROM {table}"),
        format!("INSERT INTO {table} DEFAULT VALUES"),
        format!("UPDATE {table} SET {assignments}"),
        format!("DELETE FROM {table}"),
    ])
}

/// Returns SQLite's message, without the statement.
fn message(error: &Error) -> &str {
    match error {
        Error::SqlInputError { msg, .. } | Error::SqliteFailure(_, Some(msg)) => msg,
        _ => "",
    }
}

fn with_advice(error: &Error) -> Error {
    rejection(&format!("{}; correct the name, or write a string in single quotes", message(error)))
}
