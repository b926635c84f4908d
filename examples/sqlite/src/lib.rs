//! A replicated SQLite database whose commands and queries are SQL statements.

mod legacy;

use std::{error::Error, path::Path, task::Poll};

use kontiki::{
    Builder, Context, Raft,
    db::{Persistent, Protocol, Transactional},
};
use kontiki_sqlite::{
    Abort, Sqlite,
    rusqlite::{self, Connection, types::ValueRef},
};

// ANCHOR: application
/// Each statement returns its rows, one per line.
pub struct Shell;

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

    /// Only needed for the log of an earlier release, which proposed plain bytes.
    fn convert_command(bytes: &[u8]) -> Option<String> {
        Some(String::from_utf8_lossy(bytes).into_owned())
    }
}
// ANCHOR_END: application

/// One node's state machine.
pub type Database = Persistent<Shell, Sqlite>;

// ANCHOR: node
/// Prepares node `id` with its files in `dir`. The nodes listen on the three ports after `port`.
pub fn node(id: u64, port: u64, dir: &Path) -> Result<Builder<Database>, Box<dyn Error>> {
    let (file, log) = (dir.join("state.sqlite"), dir.join("raft"));
    legacy::convert(&file, &log)?;
    let machine = Persistent::new(Shell, Sqlite::open(file)?)?;
    let members = [1, 2, 3].map(|id| (id, format!("127.0.0.1:{}", port + id)));
    Ok(Raft::builder(id, machine).data_dir(log).bootstrap(members))
}
// ANCHOR_END: node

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
