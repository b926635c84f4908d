//! An application whose commands and queries are SQL statements.

use std::task::Poll;

use kontiki::{
    Context,
    db::{Protocol, Transactional},
};
use kontiki_sqlite::{
    Abort, Sqlite,
    rusqlite::{self, Connection, types::ValueRef},
};

/// Each statement returns its rows, one per line.
pub(crate) struct Shell;

impl Protocol for Shell {
    type Command = String;
    type Response = String;
    type Query = String;
    type Answer = String;
}

impl Transactional<Sqlite> for Shell {
    /// The user creates the tables.
    fn migrate(_: &Connection, _version: u32) -> Result<(), Abort> {
        Ok(())
    }

    fn apply(tx: &Connection, sql: String, _: &Context) -> Result<String, Abort<String>> {
        Ok(rows(tx, &sql)?)
    }

    fn query(db: &Connection, sql: &String, _version: u32) -> Result<Poll<String>, Abort> {
        Ok(Poll::Ready(rows(db, sql)?))
    }

    /// Only needed if the log began under a `StateMachine`, whose commands are plain bytes.
    fn convert_command(bytes: &[u8]) -> Option<String> {
        Some(String::from_utf8_lossy(bytes).into_owned())
    }
}

fn rows(connection: &Connection, sql: &str) -> rusqlite::Result<String> {
    let mut statement = connection.prepare(sql)?;
    let columns = statement.column_count();
    let mut rows = statement.query([])?;
    let mut lines = Vec::new();
    while let Some(row) = rows.next()? {
        let values = (0..columns).map(|column| Ok(shown(row.get_ref(column)?)));
        lines.push(values.collect::<rusqlite::Result<Vec<_>>>()?.join("|"));
    }
    Ok(lines.join("\n"))
}

fn shown(value: ValueRef<'_>) -> String {
    match value {
        ValueRef::Null => String::new(),
        ValueRef::Integer(number) => number.to_string(),
        ValueRef::Real(number) => number.to_string(),
        ValueRef::Text(text) => String::from_utf8_lossy(text).into_owned(),
        ValueRef::Blob(bytes) => format!("{} bytes", bytes.len()),
    }
}
