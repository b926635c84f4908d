//! Proves from a statement's bytecode that its cost is small, whatever the data.
//!
//! Such a program has no loop over a table, and runs no trigger, cascade, virtual table or code of the
//! application. An opcode that is not listed here proves nothing, so a new release of SQLite is safe.

use rusqlite::Connection;

use super::Statement;
use crate::bytecode::{Instruction, program};

/// Each of these handles one value, row or index entry.
const SIMPLE_OPCODES: &str = "Add AddImm Affinity And BitAnd BitNot BitOr Blob Cast Close Copy \
    DeferredSeek Divide FinishSeek FkCheck FkCounter FkIfZero Found Goto Halt HaltIfNull IdxDelete \
    IdxGE IdxGT IdxInsert IdxLE IdxLT IdxRowid If IfNot Init Insert Int64 IntCopy Integer IsNull IsTrue \
    IsType MakeRecord MemMax Multiply MustBeInt NewRowid NoConflict Noop Not NotExists NotFound NotNull \
    Null Or Real RealAffinity Remainder ResultRow Rewind Rowid SCopy SeekGE SeekLE SeekRowid SoftNull \
    String String8 Subtract Transaction TypeCheck Variable ZeroOrNull";

const COMPARISONS: &str = "CollSeq Eq Ge Gt Le Lt Ne";

/// Their results are not much larger than their arguments.
const FUNCTIONS: &str = "abs current_date current_time current_timestamp date datetime julianday length \
    lower max min nullif random round strftime time typeof unixepoch upper";

const COLLATIONS: [&str; 5] = ["", "B", "BINARY", "NOCASE", "RTRIM"];

/// An upper bound of a statement's work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cost {
    /// It writes no more than its parameters.
    Parameters,
    /// It also rewrites or deletes one row.
    Row,
    Unknown,
}

impl Cost {
    pub(super) fn of(db: &Connection, statement: &Statement) -> rusqlite::Result<Self> {
        if !statement.starts_with(&["insert", "replace", "update", "delete"]) {
            return Ok(Self::Unknown);
        }
        let sequences = "SELECT max(rootpage) FROM sqlite_schema WHERE name = 'sqlite_sequence'";
        let sequences: Option<i64> = db.query_one(sequences, [], |row| row.get(0))?;
        let program = program(db, statement.text())?;
        let mut cost = Self::Parameters;
        // The cursors on the rows that a RETURNING clause has collected, and on `sqlite_sequence`. The
        // end of a program runs first, and opens the former.
        let collectors = program.iter().filter(|step| step.opcode == "OpenEphemeral");
        let mut short: Vec<i64> = collectors.map(|step| step.p1).collect();
        for Instruction { opcode, p1: cursor, p2: page, p4: operand, .. } in program {
            let is_known = match &*opcode {
                "OpenEphemeral" => operand.is_empty(),
                "OpenRead" | "OpenWrite" => {
                    short.retain(|other| *other != cursor);
                    if Some(page) == sequences {
                        short.push(cursor);
                    }
                    let key = operand.strip_prefix("k(").and_then(|key| key.strip_suffix(')'));
                    key.is_none_or(|key| key.split(',').skip(1).all(is_builtin_collation))
                }
                "Next" => short.contains(&cursor),
                "Column" | "Delete" => {
                    if !short.contains(&cursor) {
                        cost = Self::Row;
                    }
                    true
                }
                "Function" | "PureFunc" => {
                    operand.split_once('(').is_some_and(|(name, _)| is_listed(FUNCTIONS, name))
                }
                _ if is_listed(COMPARISONS, &opcode) => {
                    is_builtin_collation(operand.trim_end_matches("-8"))
                }
                _ => is_listed(SIMPLE_OPCODES, &opcode),
            };
            if !is_known {
                return Ok(Self::Unknown);
            }
        }
        Ok(cost)
    }
}

fn is_listed(list: &str, word: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

/// A descending column of an index has a minus sign.
fn is_builtin_collation(name: &str) -> bool {
    COLLATIONS.contains(&name.trim_start_matches('-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEMA: &str = "
        CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE COLLATE NOCASE, kind,
            n CHECK (0 <= n), created DEFAULT CURRENT_TIMESTAMP);
        CREATE INDEX kinds ON t (kind DESC);
        CREATE TABLE kv (key TEXT PRIMARY KEY, value) WITHOUT ROWID;
        CREATE TABLE parents (id INTEGER PRIMARY KEY);
        CREATE TABLE children (parent REFERENCES parents ON DELETE CASCADE);
        CREATE TABLE logged (a);
        CREATE TRIGGER log AFTER INSERT ON logged BEGIN DELETE FROM t; END;
        CREATE TABLE custom (a UNIQUE COLLATE own);
        CREATE VIRTUAL TABLE notes USING fts5(text);
        PRAGMA foreign_keys = on;";

    #[test]
    fn only_a_statement_without_loops_has_a_known_cost() {
        let db = Connection::open_in_memory().unwrap();
        db.create_collation("own", |a, b| a.cmp(b)).unwrap();
        db.execute_batch(SCHEMA).unwrap();
        let parameters = [
            "INSERT INTO t (name, kind, n) VALUES (?, ?, 1)",
            "INSERT INTO kv VALUES (?, ?)",
            "INSERT INTO children VALUES (?)",
            "INSERT INTO parents VALUES (?)",
        ];
        let row = [
            "UPDATE t SET n = n + ? WHERE id = ?",
            "UPDATE t SET kind = ? WHERE name = ? AND n < 5 RETURNING id",
            "INSERT OR REPLACE INTO t (id, name) VALUES (?, ?)",
            "INSERT INTO kv VALUES (?, ?) ON CONFLICT DO UPDATE SET value = excluded.value",
            "DELETE FROM kv WHERE key = ?",
        ];
        let unknown = [
            "UPDATE t SET n = 1",
            "UPDATE t SET n = 1 WHERE kind = ?",
            "UPDATE t SET n = 1 WHERE id > ?",
            "UPDATE t SET n = 1 WHERE id IN (?, ?, ?)",
            "UPDATE t SET n = (SELECT count(*) FROM kv) WHERE id = ?",
            "UPDATE t SET name = name || name WHERE id = ?",
            "UPDATE t SET n = 1 WHERE id = ? AND name LIKE ?",
            "UPDATE t SET n = 1 WHERE id = ? AND name = ? COLLATE own",
            "DELETE FROM kv",
            "DELETE FROM parents WHERE id = ?",
            "INSERT INTO kv SELECT a.name, b.n FROM t a, t b",
            "INSERT INTO kv SELECT * FROM kv",
            "INSERT INTO kv VALUES (1, zeroblob(?))",
            "INSERT INTO kv WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i, i FROM n",
            "INSERT INTO logged VALUES (?)",
            "INSERT INTO custom VALUES (?)",
            "INSERT INTO notes VALUES (?)",
            "CREATE TABLE other (a)",
        ];
        let cases =
            [(&parameters[..], Cost::Parameters), (&row, Cost::Row), (&unknown, Cost::Unknown)];
        for (statements, expected) in cases {
            for sql in statements {
                let cost = Cost::of(&db, &Statement::new(sql, &()).unwrap()).unwrap();
                assert_eq!(cost, expected, "{sql}");
            }
        }
    }
}
