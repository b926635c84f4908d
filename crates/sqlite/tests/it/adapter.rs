//! The contract of `Database`, and the SQL that commands cannot use.

use std::{io, path::Path};

use kontiki::{
    db::{Database as _, DatabaseError, Persistent},
    testing::conformance::{self, DatabaseFixture},
};
use kontiki_sqlite::{
    Sqlite,
    rusqlite::{Connection, Result},
};

use crate::{
    app::{Machine, Sql, count, first, insert, open},
    entries::apply,
};

struct Numbers;

impl DatabaseFixture for Numbers {
    type Database = Sqlite;

    const DETECTS_CORRUPTION: bool = true;

    fn create_foreign(dir: &Path) -> Result<()> {
        Self::create(&Connection::open(dir.join("db"))?)
    }

    fn open(dir: &Path) -> io::Result<Sqlite> {
        Sqlite::open(dir.join("db"))
    }

    fn create(tx: &Connection) -> Result<()> {
        tx.execute_batch("CREATE TABLE numbers (key UNIQUE, number NOT NULL)")
    }

    fn add(tx: &Connection, key: u8, step: u32) -> Result<u32> {
        let sql = "INSERT INTO numbers VALUES (?1, ?2)
            ON CONFLICT DO UPDATE SET number = number + ?2 RETURNING number";
        tx.query_one(sql, (key, step), |row| row.get(0))
    }

    fn get(db: &Connection, key: u8) -> Result<u32> {
        db.query_one("SELECT ifnull(sum(number), 0) FROM numbers WHERE key = ?", [key], |it| {
            it.get(0)
        })
    }

    fn fail(tx: &Connection) -> Result<()> {
        tx.execute_batch("INSERT OR ROLLBACK INTO numbers VALUES (9, NULL)")
    }
}

#[test]
fn the_adapter_conforms() {
    conformance::database::<Numbers>().unwrap();
}

#[test]
fn sql_that_could_diverge_aborts_only_its_command() {
    let dir = tempfile::tempdir().unwrap();
    let deferred = "CREATE TABLE t (a REFERENCES items DEFERRABLE /* */ INITIALLY DEFERRED)";
    let cases = [
        ("SELECT random()", "random() is not deterministic; pass the value"),
        ("SELECT last_insert_rowid()", "use a RETURNING clause"),
        ("SELECT changes()", "changes() is not deterministic"),
        ("SELECT sqlite_version()", "sqlite_version() is not deterministic"),
        ("SELECT unixepoch()", "unixepoch() is not deterministic with the current time"),
        ("SELECT unixepoch('subsec')", "pass the time in the command"),
        ("SELECT strftime('%s', 'N' || 'OW')", "strftime() is not deterministic"),
        ("SELECT date(CAST('now' || char(0) || '!' AS BLOB))", "date() is not deterministic"),
        ("SELECT timediff('2020-01-01', 'now')", "timediff() is not deterministic"),
        ("SELECT time('12:00', 'localtime')", "time zone"),
        (
            "CREATE TABLE t (a DEFAULT CURRENT_TIMESTAMP) | INSERT INTO t DEFAULT VALUES",
            "current_timestamp()",
        ),
        ("INSERT INTO items VALUES (9223372036854775807, 'last')", "largest rowid"),
        (deferred, "remove INITIALLY DEFERRED"),
        ("INSERT INTO items (name) VALUES ('before')", "UNIQUE constraint failed"),
        ("INSERT OR ROLLBACK INTO items (name) VALUES ('before')", "UNIQUE constraint failed"),
        (
            "try INSERT OR ROLLBACK INTO items (name) VALUES ('before') | try DELETE FROM items | try INSERT INTO items VALUES (7, 'x')",
            "rolled back",
        ),
        ("COMMIT", "already a transaction"),
        ("SAVEPOINT open", "already a transaction"),
        ("PRAGMA defer_foreign_keys = on", "PRAGMA is not replicated"),
        ("SELECT * FROM pragma_page_count", "PRAGMA is not replicated"),
        ("ATTACH ':memory:' AS other", "attached databases"),
        ("CREATE TEMP TABLE t (a)", "temporary objects"),
        ("CREATE TABLE temp.t (a)", "temporary objects"),
        ("DELETE FROM _kontiki", "belongs to the library"),
        ("SELECT count(*) FROM _KONTIKI", "belongs to the library"),
        ("SELECT count(*) FROM dbstat", "dbstat differs"),
        (
            "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, a UNIQUE) | INSERT INTO t VALUES (1, 1) | INSERT OR IGNORE INTO t VALUES (9223372036854775807, 1)",
            "largest rowid",
        ),
        (
            "CREATE VIRTUAL TABLE f USING fts5(name, content=items) | DELETE FROM f WHERE rowid = 1",
            "malformed",
        ),
        ("CREATE VIRTUAL TABLE f USING fts5(name) | DELETE FROM f_data", "may not be modified"),
        ("CREATE TABLE t (a REFERENCES _kontiki (b))", "belongs to the library"),
        (
            "CREATE TABLE t (a REFERENCES items ON DELETE CASCADE) | DROP TABLE items",
            "rebuild t too",
        ),
        ("nonsense", "syntax error"),
    ];
    for (id, (sql, expected)) in (1..).zip(cases) {
        let mut machine = open(dir.path(), id);
        let sql = format!("{} | {sql}", insert("rolled back"));
        let responses = apply(&mut machine, &[&insert("before"), &sql, &insert("after")]).unwrap();
        assert!(
            responses[1].starts_with("aborted") && responses[1].contains(expected),
            "{sql}: {responses:?}"
        );
        let rows = Sqlite::dump(&machine.view().unwrap()).unwrap();
        assert_eq!(rows[1..], ["items: 1, 1, 'before'", "items: 2, 2, 'after'"], "{sql}");
    }
}

#[test]
fn deterministic_sql_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let responses = apply(
        &mut open(dir.path(), 1),
        &[
            "SELECT unixepoch('1970-01-02', '+1 day')",
            "CREATE INDEX by_day ON items (date(id, 'unixepoch')) | INSERT INTO items VALUES (5, 'a') RETURNING id",
            "CREATE VIRTUAL TABLE words USING fts5(text) | INSERT INTO words VALUES ('balsa raft')",
            "SELECT rowid FROM words WHERE words MATCH 'raft'",
            "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT) | INSERT INTO t DEFAULT VALUES | ALTER TABLE t RENAME TO u | DROP TABLE u",
            "CREATE TABLE p (id INTEGER PRIMARY KEY) | CREATE TABLE c (p REFERENCES p ON DELETE CASCADE)",
            "CREATE TABLE p2 (id INTEGER PRIMARY KEY, a) | CREATE TABLE c2 (p REFERENCES p2 ON DELETE CASCADE) | DROP TABLE c | DROP TABLE p | ALTER TABLE p2 RENAME TO p | ALTER TABLE c2 RENAME TO c",
        ],
    );
    assert_eq!(
        responses.unwrap(),
        ["Some(172800)", "Some(5)", "None", "Some(1)", "None", "None", "None"]
    );
}

#[test]
fn a_full_disk_stops_the_node_instead_of_aborting_the_command() {
    let dir = tempfile::tempdir().unwrap();
    let limit = |db: &Connection| first(db, "PRAGMA max_page_count = 20").map(drop);
    let database = Sqlite::open_with(dir.path().join("1.db"), limit).unwrap();
    let mut machine = Persistent::new(Sql, database).unwrap();
    apply(&mut machine, &[&insert("kept")]).unwrap();
    let large = "INSERT INTO items (name) VALUES (zeroblob(100000))";
    let error = DatabaseError::from(apply(&mut machine, &[large]).unwrap_err());
    assert!(matches!(error, DatabaseError::Full(_)), "{error}");
    drop(machine);
    let mut machine = open(dir.path(), 1);
    assert_eq!(apply(&mut machine, &[large, &count()]).unwrap(), ["None", "Some(2)"]);
}

#[test]
fn a_file_with_other_contents_is_refused_and_kept() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    Connection::open(&path).unwrap().execute_batch("CREATE TABLE mine AS SELECT 7").unwrap();
    let error = Persistent::new(Sql::<1>, Sqlite::open(&path).unwrap()).unwrap_err();
    assert!(matches!(error, DatabaseError::Unreplicated), "{error}");
    assert_eq!(first(&Connection::open(&path).unwrap(), "SELECT * FROM mine").unwrap(), Some(7));

    std::fs::write(&path, "some notes").unwrap();
    assert_eq!(Sqlite::open(&path).unwrap_err().kind(), io::ErrorKind::InvalidData);
    assert_eq!(std::fs::read(&path).unwrap(), b"some notes");
}

#[test]
fn the_write_ahead_log_is_reused_despite_overlapping_queries() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine: Machine = open(dir.path(), 1).with_manual_sync();
    for _ in 0..24 {
        let replace = "INSERT OR REPLACE INTO items VALUES (1, NULL) | CREATE TABLE t AS SELECT zeroblob(4000000) | DROP TABLE t";
        apply(&mut machine, &[replace]).unwrap();
        // A query is running during each checkpoint.
        let view = machine.view().unwrap();
        apply(&mut machine, &["DELETE FROM items"]).unwrap();
        machine.sync().unwrap();
        let observer = Connection::open(dir.path().join("1.db")).unwrap();
        // The query ends only after the commit, when the writer is about to reuse the log.
        let query = std::thread::spawn(move || {
            while first(&observer, &count()).unwrap() == Some(0) {
                std::thread::yield_now();
            }
            drop(view);
        });
        apply(&mut machine, &[&insert("a")]).unwrap();
        query.join().unwrap();
    }
    let bytes = std::fs::metadata(dir.path().join("1.db-wal")).unwrap().len();
    assert!(bytes < 64 << 20, "{bytes}");
}
