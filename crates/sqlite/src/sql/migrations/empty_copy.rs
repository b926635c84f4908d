//! Finds the mistakes in pending scripts that no data can cause, on an empty copy of a schema.
//!
//! Only the statements that change the schema run. The others are compiled, so that one which needs rows
//! or time hides no later mistake. Whatever leaves a doubt is left to the cluster's trial.

use std::time::{Duration, Instant};

use rusqlite::{
    Batch, Connection, Error, Statement,
    fallible_iterator::FallibleIterator as _,
    ffi,
    hooks::{AuthContext, Authorization},
};

use super::{Scripts, create_record};
use crate::{
    INTERRUPT_STEPS,
    errors::extended_code,
    files::location::Setup,
    guard::authorizer::connection_denial,
    math,
    sql::{
        names::in_backticks,
        script::{self, Plan},
    },
    stack::with_large_stack,
    tokens::lazy_tokens,
};

/// `CREATE TABLE … AS SELECT` can be endless even without data.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The transaction is never committed, because the application's setup may have attached a file.
const SETTINGS: &str = "PRAGMA foreign_keys = off; PRAGMA main.max_page_count = 25000; BEGIN";

/// A virtual table creates its own internal tables.
const DEFINITIONS: &str =
    "SELECT name, type = 'table', sql FROM main.sqlite_schema WHERE sql IS NOT NULL
    ORDER BY type != 'table', type = 'trigger', rootpage != 0, rowid";

/// How much of a statement its mistake quotes.
const EXCERPT_BYTES: usize = 100;

/// The definitions in a database.
pub(in crate::sql) struct Schema {
    pub(in crate::sql) version: u32,
    definitions: Vec<Definition>,
}

struct Definition {
    name: String,
    is_table: bool,
    sql: String,
}

/// What a text in double quotes can be.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::sql) enum Quotes {
    Names,
    NamesOrStrings,
}

/// A statement that does not compile.
pub(in crate::sql) struct Mistake {
    pub(in crate::sql) version: u32,
    pub(in crate::sql) reason: String,
    /// Whether it compiles on no schema, so that no cluster can have run its script.
    pub(in crate::sql) is_in_syntax: bool,
}

impl Schema {
    /// `db` has run the scripts up to `version`.
    pub(in crate::sql) fn read(db: &Connection, version: u32) -> rusqlite::Result<Self> {
        let mut select = db.prepare(DEFINITIONS)?;
        let definitions = select.query_map([], |row| {
            Ok(Definition { name: row.get(0)?, is_table: row.get(1)?, sql: row.get(2)? })
        })?;
        Ok(Self { version, definitions: definitions.collect::<Result<_, _>>()? })
    }

    /// Returns the first mistake in the scripts that follow this schema, up to version `last`.
    pub(in crate::sql) fn find_mistake(
        &self,
        scripts: &Scripts,
        last: u32,
        quotes: Quotes,
        setup: &Setup,
    ) -> Option<Mistake> {
        with_large_stack(|| {
            // An imported schema can need a function or a collation that this program lacks.
            let copy = self.copy(setup).ok()?;
            let is_pending =
                |(version, _): &(u32, &str)| (self.version + 1..=last).contains(version);
            for (version, sql) in scripts.numbered().filter(is_pending) {
                let parts = Plan::of(sql).parts;
                let checked = parts.iter().try_for_each(|part| check(&copy, part.sql, quotes));
                if let Err(failure) = checked {
                    return failure.into_mistake(version);
                }
                create_record(&copy).ok()?;
            }
            None
        })
    }

    fn copy(&self, setup: &Setup) -> rusqlite::Result<Connection> {
        let mut copy = Connection::open_in_memory()?;
        setup(&copy)?;
        math::register(&copy)?;
        copy.execute_batch(SETTINGS)?;
        for Definition { name, is_table, sql } in &self.definitions {
            match name.as_str() {
                // Only SQLite can create these.
                "sqlite_sequence" => copy.execute_batch(
                    "CREATE TABLE _kontiki_reset (id INTEGER PRIMARY KEY AUTOINCREMENT);
                     DROP TABLE _kontiki_reset",
                )?,
                "sqlite_stat1" | "sqlite_stat4" => copy.execute_batch("ANALYZE sqlite_schema")?,
                _ if *is_table && copy.table_exists(Some("main"), name)? => {}
                _ => drop(copy.execute(sql, [])?),
            }
        }
        copy.authorizer(Some(|context: AuthContext<'_>| {
            connection_denial(context.action).map_or(Authorization::Allow, |_| Authorization::Deny)
        }))?;
        let deadline = Instant::now() + TIMEOUT;
        copy.progress_handler(INTERRUPT_STEPS, Some(move || deadline <= Instant::now()))?;
        Ok(copy)
    }
}

enum Failure {
    Compiling(Error),
    Running(Error),
}

impl Failure {
    fn into_mistake(self, version: u32) -> Option<Mistake> {
        let (Self::Compiling(error) | Self::Running(error)) = &self;
        if extended_code(error)? & 0xff != ffi::SQLITE_ERROR {
            return None;
        }
        let reason = match error {
            Error::SqlInputError { msg, sql, .. } => {
                let sql = sql.trim_start().trim_end_matches('\0');
                format!("{msg} in {}", &sql[..sql.floor_char_boundary(EXCERPT_BYTES)])
            }
            _ => error.to_string(),
        };
        // SQLite resolves some names of a definition only when that runs.
        if matches!(self, Self::Running(_)) && !reason.contains("no such ") {
            return None;
        }
        let starts = ["near \"", "unrecognized token", "incomplete input"];
        let is_in_syntax = starts.iter().any(|start| reason.starts_with(start));
        Some(Mistake { version, reason, is_in_syntax })
    }
}

fn check(copy: &Connection, sql: &str, quotes: Quotes) -> Result<(), Failure> {
    let strict = in_backticks(sql).filter(|_| quotes == Quotes::Names);
    let strict = script::terminated(strict.as_deref().unwrap_or_default());
    let sql = script::terminated(sql);
    let (mut batch, mut strict) = (Batch::new(copy, &sql), Batch::new(copy, &strict));
    while let Some(statement) = batch.next().map_err(Failure::Compiling)? {
        let twin = strict.next().map_err(Failure::Compiling)?;
        let mut statement = match verb(&statement).as_str() {
            // SQLite resolves the names of a new column only when it is added.
            "alter" => twin.unwrap_or(statement),
            // A virtual table reads the quotes in its arguments itself.
            "create" | "drop" | "analyze" => statement,
            _ => continue,
        };
        statement.raw_query().next().map_err(Failure::Running)?;
    }
    Ok(())
}

fn verb(statement: &Statement<'_>) -> String {
    let sql = statement.expanded_sql().unwrap_or_default();
    lazy_tokens(&sql).find(|token| *token != ";").unwrap_or_default().to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mistake(schema: &str, script: &str) -> Option<Mistake> {
        let db = Connection::open_in_memory().unwrap();
        db.create_collation("unregistered", str::cmp).unwrap();
        db.execute_batch(schema).unwrap();
        let mut scripts = Scripts::default();
        scripts.push("never run");
        scripts.push(script);
        scripts.push("held back");
        Schema::read(&db, 1).unwrap().find_mistake(&scripts, 2, Quotes::Names, &|_| Ok(()))
    }

    #[test]
    fn every_kind_of_definition_is_copied() {
        let schema = "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, a UNIQUE);
            CREATE VIEW v AS SELECT a FROM t WHERE a != \"text\";
            CREATE TRIGGER t INSTEAD OF INSERT ON v BEGIN SELECT 1; END;
            CREATE INDEX i ON t (a);
            CREATE VIRTUAL TABLE f3 USING fts3(a); INSERT INTO f3 (f3) VALUES ('automerge=2');
            CREATE VIRTUAL TABLE f5 USING fts5(a, content = t);
            CREATE VIRTUAL TABLE r USING rtree(id, x, y); ANALYZE";
        let script =
            "BEGIN; INSERT INTO v SELECT a FROM f3 UNION SELECT a FROM f5 UNION SELECT x FROM r;
            DROP TRIGGER t; DROP INDEX i; DELETE FROM sqlite_sequence; DELETE FROM sqlite_stat1;
            ALTER TABLE f5 RENAME TO g; DROP TABLE f3; COMMIT; DROP TABLE missing";
        assert_eq!(mistake(schema, script).unwrap().reason, "no such table: missing");
    }

    #[test]
    fn later_statements_see_a_definition_with_its_own_quotes() {
        let reason = |script: &str| mistake("CREATE TABLE t (a)", script).map(|found| found.reason);
        for valid in [
            r#"CREATE VIRTUAL TABLE f USING fts4(content="t")"#,
            r#"CREATE VIRTUAL TABLE f USING fts4(a, languageid="id"); UPDATE f SET id = 1"#,
            r#"CREATE VIRTUAL TABLE f USING fts4(a, prefix="2,3")"#,
            r#"CREATE VIEW v AS SELECT a FROM t WHERE a = "text"; SELECT * FROM v"#,
        ] {
            let found = reason(&format!("{valid}; DROP TABLE missing"));
            assert_eq!(found.as_deref(), Some("no such table: missing"), "{valid}");
        }
        for misspelled in [r#"CREATE INDEX i ON t ("b")"#, r#"ALTER TABLE t ADD c AS ("b")"#] {
            assert!(reason(misspelled).unwrap().contains("no such column: b"), "{misspelled}");
        }
    }

    #[test]
    fn only_what_does_not_compile_is_a_mistake() {
        let endless = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i FROM n)";
        // `Some(true)` is a mistake in the syntax.
        for (script, expected) in [
            ("SELECT 'a", Some(true)),
            ("CREATE TABLE u (", Some(true)),
            (&format!("{endless} INSERT INTO t SELECT i FROM n; DROP TABEL t"), Some(true)),
            ("SELECT missing()", Some(false)),
            ("ALTER TABLE t ADD a", Some(false)),
            ("ALTER TABLE t ADD b CHECK (missing)", Some(false)),
            ("INSERT INTO t VALUES (NULL)", None),
            ("CREATE TABLE u AS SELECT json(ifnull(max(a), '')) FROM t; DROP TABLE u", None),
            (&format!("CREATE TABLE u AS {endless} SELECT zeroblob(1e6) FROM n"), None),
            ("ATTACH ':memory:' AS other; SELECT * FROM other.t", None),
        ] {
            let found = mistake("CREATE TABLE t (a NOT NULL)", script);
            assert_eq!(found.map(|mistake| mistake.is_in_syntax), expected, "{script}");
        }
        assert!(mistake("CREATE TABLE t (a COLLATE unregistered)", "DROP TABLE t").is_none());
    }
}
