//! The logical contents of a database, as members compare them. The encoding must never change.
//!
//! Statistics and the internal tables of full-text indexes depend on the SQLite release and on
//! transaction boundaries, so they are left out.

use std::io;

use kontiki::db::Digest;
use rusqlite::{Connection, Row, types::ValueRef};

use crate::{
    ROWS,
    errors::{is_deterministic, to_io},
    quoted,
    tokens::tokens,
};

const SCHEMA: &str = "SELECT tbl_name, sql FROM sqlite_schema
    WHERE sql IS NOT NULL AND tbl_name != ?1 AND tbl_name NOT GLOB 'sqlite_stat*'
    AND tbl_name NOT IN (SELECT name FROM pragma_table_list WHERE type = 'shadow')";

/// A virtual table counts if it stores its own rows, like an R*-tree or a full-text index with content.
const TABLES: &str = "WITH tables AS MATERIALIZED (SELECT * FROM pragma_table_list WHERE schema = 'main')
    SELECT name, NOT wr FROM tables AS own
    WHERE name NOT IN (?1, 'sqlite_schema') AND name NOT GLOB 'sqlite_stat*'
    AND (type = 'table' OR type = 'virtual' AND EXISTS (
        SELECT * FROM tables WHERE type = 'shadow' AND name IN (own.name || '_content', own.name || '_node')))";

pub(crate) fn digest(db: &Connection, digest: &mut Digest) -> io::Result<()> {
    for (table, sql) in select::<(String, String)>(db, SCHEMA)? {
        // Reformatting a migration changes nothing.
        digest.add_schema(&table, tokens(&sql).join(" ").as_bytes());
    }
    if !digest.needs_rows() {
        return Ok(());
    }
    for (table, has_rowid) in select::<(String, bool)>(db, TABLES)? {
        match scan(db, &table, has_rowid, digest) {
            Ok(result) => result?,
            // A generated column can fail, at the same row on every node.
            Err(error) if is_deterministic(&error) => digest.add_row(&table, &[])?,
            Err(error) => return Err(to_io(error)),
        }
    }
    Ok(())
}

fn select<T>(db: &Connection, sql: &str) -> io::Result<Vec<T>>
where
    T: for<'a> TryFrom<&'a Row<'a>, Error = rusqlite::Error>,
{
    let read =
        || db.prepare(sql)?.query_map([ROWS], |row| row.try_into())?.collect::<Result<_, _>>();
    read().map_err(to_io)
}

/// The inner error is that of `digest`.
fn scan(
    db: &Connection,
    table: &str,
    has_rowid: bool,
    digest: &mut Digest,
) -> rusqlite::Result<io::Result<()>> {
    let columns = if has_rowid { "_rowid_, *" } else { "*" };
    let mut select =
        db.prepare(&format!("SELECT {columns} FROM main.{} NOT INDEXED", quoted(table)))?;
    let count = select.column_count();
    let mut rows = select.query([])?;
    let mut encoded = Vec::new();
    while let Some(row) = rows.next()? {
        encoded.clear();
        for column in 0..count {
            let (kind, number, bytes): (u8, u64, &[u8]) = match row.get_ref(column)? {
                ValueRef::Null => (0, 0, &[]),
                ValueRef::Integer(number) => (1, number.cast_unsigned(), &[]),
                ValueRef::Real(number) => (2, number.to_bits(), &[]),
                ValueRef::Text(text) => (3, text.len() as u64, text),
                ValueRef::Blob(bytes) => (4, bytes.len() as u64, bytes),
            };
            encoded.push(kind);
            encoded.extend_from_slice(&number.to_le_bytes());
            encoded.extend_from_slice(bytes);
        }
        if let Err(error) = digest.add_row(table, &encoded) {
            return Ok(Err(error));
        }
    }
    Ok(Ok(()))
}
