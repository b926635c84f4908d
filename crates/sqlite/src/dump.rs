//! The logical contents of a database, for comparisons in tests.

use rusqlite::{Connection, Row, types::ValueRef};

use crate::{ROWS, quoted};

const SCHEMA: &str =
    "SELECT sql FROM sqlite_schema WHERE tbl_name != ?1 AND sql IS NOT NULL ORDER BY name";

/// The shadow tables of a virtual table depend on transaction boundaries, and statistics cover them and
/// the library's table. Both are left out.
const TABLES: &str = "SELECT name, type = 'table' AND NOT wr FROM pragma_table_list
    WHERE schema = 'main' AND type IN ('table', 'virtual') AND name NOT IN (?1, 'sqlite_schema')
    AND name NOT GLOB 'sqlite_stat*' ORDER BY name";

pub(crate) fn dump(db: &Connection) -> rusqlite::Result<Vec<String>> {
    let mut lines: Vec<String> =
        db.prepare(SCHEMA)?.query_map([ROWS], |row| row.get(0))?.collect::<Result<_, _>>()?;
    for table in db.prepare(TABLES)?.query_map([ROWS], |row| row.try_into())? {
        let (table, has_rowid): (String, bool) = table?;
        let columns = if has_rowid { "_rowid_, *" } else { "*" };
        let sql = format!("SELECT {columns} FROM {}", quoted(&table));
        let mut select = db.prepare(&sql)?;
        let rows = select.query_map([], |row| Ok(format!("{table}: {}", describe(row)?)))?;
        let start = lines.len();
        lines.extend(rows.collect::<Result<Vec<_>, _>>()?);
        lines[start..].sort_unstable();
    }
    Ok(lines)
}

fn describe(row: &Row<'_>) -> rusqlite::Result<String> {
    let values = (0..row.as_ref().column_count()).map(|column| {
        Ok(match row.get_ref(column)? {
            ValueRef::Null => "NULL".to_owned(),
            ValueRef::Integer(number) => number.to_string(),
            ValueRef::Real(number) => format!("{number:?}"),
            ValueRef::Text(text) => format!("'{}'", text.escape_ascii()),
            ValueRef::Blob(bytes) => format!("b'{}'", bytes.escape_ascii()),
        })
    });
    Ok(values.collect::<rusqlite::Result<Vec<_>>>()?.join(", "))
}
