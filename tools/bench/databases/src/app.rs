//! A table of events, on each database.

use std::{io, path::Path, task::Poll};

use kontiki::{
    Context,
    db::{Abort, Database, Persistent, Protocol, Transactional},
};
use kontiki_redb::{
    Redb,
    redb::{self, ReadTransaction, ReadableTable as _, TableDefinition, WriteTransaction},
};
use kontiki_sqlite::{
    Sqlite,
    rusqlite::{self, Connection},
};

use crate::{Outcome, load};

const EVENTS: TableDefinition<'_, i64, (i64, &str)> = TableDefinition::new("events");
const PAGE_EVENTS: usize = 1_000;

/// On SQLite, this tag overwrites the last event, so that the database keeps its size.
pub(crate) const UPDATE: i64 = -4;

/// Appends an event with a tag and a body, and returns its number. It then rejects an odd tag.
pub(crate) struct Events;

impl Protocol for Events {
    type Command = (i64, String);
    type Response = Option<i64>;
    /// Waits for the events after this number.
    type Query = i64;
    /// The number and the tag of each.
    type Answer = Vec<(i64, i64)>;
}

/// A database that can store the events.
pub(crate) trait Engine: Database + Sized {
    fn open_in(dir: &Path) -> io::Result<Self>;
    fn create(tx: &Self::Transaction) -> Result<(), Self::Error>;
    fn append(tx: &Self::Transaction, tag: i64, body: &str) -> Result<i64, Self::Error>;
    fn after(db: &Self::Reader, cursor: i64) -> Result<Vec<(i64, i64)>, Self::Error>;
}

pub(crate) fn open<D: Engine>(dir: &Path) -> Outcome<Persistent<Events, D>> {
    Ok(Persistent::new(Events, D::open_in(dir)?)?)
}

impl<D: Engine> Transactional<D> for Events {
    fn migrate(tx: &D::Transaction, _: u32) -> Result<(), Abort<D::Error>> {
        Ok(D::create(tx)?)
    }

    fn apply(
        tx: &D::Transaction,
        (tag, body): (i64, String),
        _: &Context,
    ) -> Result<Option<i64>, Abort<D::Error, Option<i64>>> {
        let number = D::append(tx, tag, &body)?;
        if tag % 2 == 0 { Ok(Some(number)) } else { Err(Abort::Reject(None)) }
    }

    fn query(db: &D::Reader, cursor: &i64, _: u32) -> Result<Poll<Self::Answer>, Abort<D::Error>> {
        let events = D::after(db, *cursor)?;
        Ok(if events.is_empty() { Poll::Pending } else { Poll::Ready(events) })
    }
}

impl Engine for Sqlite {
    fn open_in(dir: &Path) -> io::Result<Self> {
        Self::open(dir.join("events.db"))
    }

    fn create(tx: &Connection) -> rusqlite::Result<()> {
        tx.execute_batch(load::CREATE)
    }

    fn append(tx: &Connection, tag: i64, body: &str) -> rusqlite::Result<i64> {
        if tag == UPDATE {
            let sql = "REPLACE INTO events SELECT max(id), ?, ? FROM events";
            return tx.prepare_cached(sql)?.insert((tag, body));
        }
        tx.prepare_cached(load::INSERT)?.insert((tag, body))
    }

    fn after(db: &Connection, cursor: i64) -> rusqlite::Result<Vec<(i64, i64)>> {
        let mut select =
            db.prepare_cached("SELECT id, tag FROM events WHERE ? < id ORDER BY id")?;
        select.query_map([cursor], |row| row.try_into())?.take(PAGE_EVENTS).collect()
    }
}

impl Engine for Redb {
    fn open_in(dir: &Path) -> io::Result<Self> {
        Self::open(dir.join("events.redb"), &[&EVENTS])
    }

    fn create(tx: &WriteTransaction) -> Result<(), redb::Error> {
        Ok(tx.open_table(EVENTS).map(drop)?)
    }

    fn append(tx: &WriteTransaction, tag: i64, body: &str) -> Result<i64, redb::Error> {
        let mut events = tx.open_table(EVENTS)?;
        let number = events.last()?.map_or(0, |it| it.0.value()) + 1;
        events.insert(number, (tag, body))?;
        Ok(number)
    }

    fn after(db: &ReadTransaction, cursor: i64) -> Result<Vec<(i64, i64)>, redb::Error> {
        let table = db.open_table(EVENTS)?;
        let rows = table.range(cursor + 1..)?.take(PAGE_EVENTS);
        rows.map(|row| Ok(row.map(|(number, event)| (number.value(), event.value().0))?)).collect()
    }
}
