//! Runs a migration script that was written for plain SQLite, and controls its own transaction and
//! foreign keys.

use kontiki::db::Rules;
use rusqlite::{Connection, Error, config::DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, limits::Limit};

use super::legacy;
use crate::{
    Abort,
    legacy::Quirk,
    tokens::{span, tokens, unquoted},
    without_foreign_keys,
};

pub(super) fn execute(tx: &Connection, script: &str, rules: Rules) -> Result<(), Abort> {
    if Quirk::EnclosedScripts.is_in(rules) {
        return legacy::execute_enclosed(tx, script);
    }
    let Plan { suspends_keys, parts } = Plan::of(script);
    let run = |tx: &Connection| {
        for Part { sql, has_keys } in parts {
            if suspends_keys {
                tx.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, has_keys)?;
            }
            execute_batch(tx, sql)?;
        }
        Ok(())
    };
    if suspends_keys { without_foreign_keys(tx, run) } else { run(tx) }
}

/// What is run of a script.
pub(super) struct Plan<'a> {
    suspends_keys: bool,
    pub(super) parts: Vec<Part<'a>>,
}

/// Consecutive statements.
pub(super) struct Part<'a> {
    pub(super) sql: &'a str,
    has_keys: bool,
}

impl<'a> Plan<'a> {
    pub(super) fn of(script: &'a str) -> Self {
        let tokens = tokens(script);
        let statements: Vec<&[&str]> = tokens.split_inclusive(|token| *token == ";").collect();
        let mut kinds: Vec<Kind> = statements.iter().map(|statement| Kind::of(statement)).collect();
        let suspends_keys = kinds.contains(&Kind::ForeignKeys(false));
        for kind in kinds.iter_mut().filter(|kind| **kind == Kind::DeferKeys) {
            // All keys are checked at the end of such a script. Otherwise, the authorizer gives the remedy.
            *kind = if suspends_keys { Kind::Ignored } else { Kind::Other };
        }
        let mut parts = Vec::new();
        let mut has_keys = true;
        let mut at = 0;
        // The statements of a trigger's body stay together.
        for group in kinds.chunk_by(|one, next| *one == Kind::Other && *next == Kind::Other) {
            let first = at;
            at += group.len();
            match group[0] {
                Kind::ForeignKeys(is_on) => has_keys = is_on,
                Kind::Ignored | Kind::DeferKeys => {}
                Kind::Other | Kind::Drop | Kind::Rename => {
                    // Drizzle turns the keys on again after the first of several rebuilds.
                    let is_rebuild = kinds[first..].starts_with(&[Kind::Drop, Kind::Rename]);
                    let sql = span(script, &statements[first..at].concat());
                    parts.push(Part { sql, has_keys: has_keys && !is_rebuild });
                }
            }
        }
        Self { suspends_keys, parts }
    }
}

/// Unless a text ends with a NUL, SQLite copies all that remains of it for each statement.
pub(super) fn terminated(sql: &str) -> String {
    format!("{sql}\0")
}

/// Has the results of [`Connection::execute_batch`], in linear time.
pub(super) fn execute_batch(tx: &Connection, sql: &str) -> rusqlite::Result<()> {
    // SQLite applies this limit to each statement of a terminated text, and to the whole of another.
    let bytes_max = tx.limit(Limit::SQLITE_LIMIT_SQL_LENGTH)?;
    if usize::try_from(bytes_max).is_ok_and(|bytes_max| bytes_max < sql.len()) {
        return tx.execute_batch(sql);
    }
    tx.execute_batch(&terminated(sql)).map_err(|mut error| {
        if let Error::SqlInputError { sql, .. } = &mut error {
            sql.pop();
        }
        error
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    ForeignKeys(bool),
    DeferKeys,
    /// It starts or commits a transaction, or sets what every node already has.
    Ignored,
    Drop,
    Rename,
    Other,
}

impl Kind {
    fn of(statement: &[&str]) -> Self {
        const WORDS_MAX: usize = 8;
        let statement = statement.strip_suffix(&[";"]).unwrap_or(statement);
        if WORDS_MAX < statement.len() {
            return Self::Other;
        }
        let words: Vec<String> =
            statement.iter().map(|token| unquoted(token).to_ascii_lowercase()).collect();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        match words[..] {
            ["pragma", "main", ".", ref setting @ ..] | ["pragma", ref setting @ ..] => {
                Self::of_pragma(setting)
            }
            ["begin", "deferred" | "immediate" | "exclusive"]
            | ["begin", "deferred" | "immediate" | "exclusive", "transaction"]
            | ["begin" | "commit"]
            | ["begin" | "commit" | "end", "transaction"] => Self::Ignored,
            ["drop", "table", ..] => Self::Drop,
            ["alter", "table", .., "rename", "to", _] => Self::Rename,
            _ => Self::Other,
        }
    }

    fn of_pragma(setting: &[&str]) -> Self {
        let ([name, "=", value] | [name, "(", value, ")"]) = *setting else { return Self::Other };
        let is_on = match value {
            "on" | "1" | "true" | "yes" => true,
            "off" | "0" | "false" | "no" => false,
            "wal" if name == "journal_mode" => return Self::Ignored,
            _ => return Self::Other,
        };
        match name {
            "foreign_keys" => Self::ForeignKeys(is_on),
            "defer_foreign_keys" if is_on => Self::DeferKeys,
            "defer_foreign_keys" => Self::Ignored,
            _ => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminated_text_has_the_same_results() {
        let parts = [
            "",
            ";",
            " ",
            "-- a",
            "/* a",
            "/*",
            "\0",
            "'",
            "nonsense",
            "SELECT missing",
            "SELECT $a(;)",
            "CREATE TABLE t (a);",
            "CREATE VIEW v AS SELECT 1",
            "INSERT INTO t VALUES (1);",
            "CREATE INDEX i ON t (a)",
            "CREATE TRIGGER r AFTER INSERT ON t BEGIN SELECT 1;",
            "END",
        ];
        type Run = fn(&Connection, &str) -> rusqlite::Result<()>;
        let outcome = |run: Run, sql: &str| {
            let db = Connection::open_in_memory().unwrap();
            db.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, 180).unwrap();
            let result = run(&db, sql).map_err(|error| error.to_string());
            let select = "SELECT group_concat(sql) FROM sqlite_schema";
            let schema: Option<String> = db.query_one(select, [], |row| row.get(0)).unwrap();
            (result, schema, db.total_changes())
        };
        let combined = (0..parts.len().pow(3)).map(|number| {
            [0, 1, 2].map(|digit| parts[number / parts.len().pow(digit) % parts.len()]).concat()
        });
        for sql in combined.chain(["SELECT 1;".repeat(20), "SELECT 1;".repeat(21)]) {
            let expected = outcome(Connection::execute_batch, &sql);
            assert_eq!(outcome(execute_batch, &sql), expected, "{sql:?}");
        }
    }
}
