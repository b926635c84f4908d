//! Lists the program that SQLite compiles for a statement.

use rusqlite::{Batch, Connection, Row, fallible_iterator::FallibleIterator as _};

/// One row of `EXPLAIN`. The meaning of the operands depends on the opcode.
pub(crate) struct Instruction {
    pub(crate) opcode: String,
    pub(crate) p1: i64,
    pub(crate) p2: i64,
    pub(crate) p3: i64,
    pub(crate) p4: String,
}

/// Compiles the first statement of `sql`. The programs of its triggers and cascades follow its own.
pub(crate) fn program(db: &Connection, sql: &str) -> rusqlite::Result<Vec<Instruction>> {
    let sql = format!("EXPLAIN {sql}");
    let mut explain = Batch::new(db, &sql).next()?.ok_or(rusqlite::Error::InvalidQuery)?;
    let instruction = |row: &Row<'_>| {
        Ok(Instruction {
            opcode: row.get(1)?,
            p1: row.get(2)?,
            p2: row.get(3)?,
            p3: row.get(4)?,
            p4: row.get_ref(5)?.as_str().unwrap_or_default().to_owned(),
        })
    };
    explain.raw_query().mapped(instruction).collect()
}
