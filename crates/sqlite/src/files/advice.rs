//! Finds the contents of an imported file that can be replicated, but make later commands fail.

use rusqlite::Connection;

use crate::{
    errors::is_deterministic,
    guard::functions::{DATE_FUNCTIONS, NONDETERMINISTIC},
    tokens::tokens,
};

/// A description and the SQL of each default and trigger.
const DEFAULTS_AND_TRIGGERS: &str = "
    SELECT 'the default of ' || tables.name || '.' || columns.name, dflt_value
    FROM sqlite_schema AS tables, pragma_table_xinfo(tables.name) AS columns
    WHERE tables.type = 'table' AND 0 < rootpage AND dflt_value IS NOT NULL
    UNION ALL SELECT 'the trigger ' || name, sql FROM sqlite_schema WHERE type = 'trigger'
    ORDER BY 1";

const TABLES: &str =
    "SELECT name FROM sqlite_schema WHERE type = 'table' AND 0 < rootpage ORDER BY name";

const ORPHANS: &str =
    "SELECT parent, count(*) FROM pragma_foreign_key_check(?) GROUP BY parent ORDER BY parent";

/// Returns a message for each finding, with its remedy.
pub(super) fn warnings(db: &Connection) -> rusqlite::Result<Vec<String>> {
    let mut warnings = Vec::new();
    for definition in db.prepare(DEFAULTS_AND_TRIGGERS)?.query_map([], |row| row.try_into())? {
        // SQLite does not require the text of a schema to be valid UTF-8.
        let (subject, sql): (String, String) = match definition {
            Err(error) if is_deterministic(&error) => continue,
            definition => definition?,
        };
        warnings.extend(definition_warnings(&subject, &sql));
    }
    for table in db.prepare(TABLES)?.query_map([], |row| row.get::<_, String>(0))? {
        warnings.extend(foreign_key_warnings(db, &table?)?);
    }
    Ok(warnings)
}

fn definition_warnings(subject: &str, sql: &str) -> Vec<String> {
    const EFFECT: &str = "which aborts each command that evaluates it";
    let sql = sql.to_ascii_lowercase();
    let tokens = tokens(&sql);
    let mut warnings = Vec::new();
    // The token before each open parenthesis.
    let mut calls = Vec::new();
    for (at, token) in tokens.iter().enumerate() {
        let before = |distance| at.checked_sub(distance).map_or("", |at| tokens[at]);
        let warning = match *token {
            "(" => {
                let name = before(1).trim_matches(['"', '`', '[', ']']);
                calls.push(name);
                // A table can have the name of a function.
                let is_table = ["into", "with", "recursive", "."].contains(&before(2));
                (NONDETERMINISTIC.iter().any(|(rejected, ..)| *rejected == name) && !is_table).then(
                    || {
                        format!(
                            "{subject} calls {name}(), {EFFECT}; remove the call in a migration"
                        )
                    },
                )
            }
            ")" => {
                calls.pop();
                None
            }
            "'localtime'" | "'utc'" | "\"localtime\"" | "\"utc\"" => {
                let is_in_date = DATE_FUNCTIONS.iter().any(|(name, _)| calls.last() == Some(name));
                (is_in_date && before(1) == ",").then(|| {
                    format!(
                        "{subject} uses the modifier {token}, {EFFECT}; remove the modifier in a \
                         migration, store UTC, and convert it in queries"
                    )
                })
            }
            _ => None,
        };
        warnings.extend(warning.filter(|warning| !warnings.contains(warning)));
    }
    warnings
}

fn foreign_key_warnings(db: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    const EFFECT: &str = "which fails each migration that turns foreign keys off";
    let describe = |row: &rusqlite::Row<'_>| {
        let (parent, count): (String, i64) = row.try_into()?;
        Ok(format!(
            "the table {table} refers to missing rows of {parent} ({count} in total), {EFFECT}; \
             update or delete the rows that `PRAGMA foreign_key_check` lists"
        ))
    };
    match db.prepare(ORPHANS)?.query_map([table], describe).and_then(Iterator::collect) {
        Err(error) if is_deterministic(&error) => Ok(vec![format!(
            "a foreign key of the table {table} cannot be checked ({error}), {EFFECT}; add a \
             unique index on the referenced columns, or correct the key"
        )]),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_warnings(schema: &str, starts: &[&str]) {
        let db = Connection::open_in_memory().unwrap();
        db.execute_batch(&format!("PRAGMA foreign_keys = off; {schema}")).unwrap();
        let warnings = warnings(&db).unwrap();
        assert_eq!(warnings.len(), starts.len(), "{warnings:#?}");
        for (warning, start) in warnings.iter().zip(starts) {
            assert!(warning.starts_with(start), "{warning}");
        }
    }

    #[test]
    fn defaults_and_triggers_that_abort_commands_are_reported() {
        assert_warnings(
            "CREATE TABLE t (a DEFAULT (datetime('now', 'LocalTime')), b DEFAULT (sqlite_version()));
             CREATE TRIGGER touch AFTER INSERT ON t BEGIN
                 UPDATE t SET a = date(trim(a), 'utc'), b = Changes() + changes();
             END",
            &[
                "the default of t.a uses the modifier 'localtime'",
                "the default of t.b calls sqlite_version()",
                "the trigger touch uses the modifier 'utc'",
                "the trigger touch calls changes()",
            ],
        );
    }

    #[test]
    fn names_strings_and_comments_are_not_taken_for_calls() {
        assert_warnings(
            "CREATE TABLE changes (zone DEFAULT 'UTC', at DEFAULT (datetime('now')));
             CREATE VIRTUAL TABLE search USING fts5(body);
             CREATE TRIGGER log AFTER DELETE ON changes BEGIN -- date(at, 'utc')
                 INSERT INTO changes (at, zone) VALUES (date(), 'utc'), (random(), 'changes()');
             END",
            &[],
        );
    }

    #[test]
    fn orphans_and_mismatches_are_reported() {
        assert_warnings(
            "CREATE TABLE parent (id INTEGER PRIMARY KEY, name); INSERT INTO parent VALUES (1, 'a');
             CREATE TABLE intact (id REFERENCES parent); INSERT INTO intact VALUES (1), (NULL);
             CREATE TABLE mismatched (name REFERENCES parent (name));
             CREATE TABLE orphans (id REFERENCES parent); INSERT INTO orphans VALUES (1), (2), (3)",
            &[
                "a foreign key of the table mismatched cannot be checked (foreign key mismatch",
                "the table orphans refers to missing rows of parent (2 in total)",
            ],
        );
    }
}
