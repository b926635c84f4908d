//! Large requests are refused before they take much memory, and those below the limits work.

use std::io;

use kontiki::{
    Retry,
    db::{Persistent, TypedMachine as _},
    remote::{Client, Connection, RequestOf, ResponseOf},
};
use kontiki_sqlite::{
    Db, Sqlite,
    sql::{Batch, Link, Sql, SqlCommand, SqlQuery},
};
use serde_json::json;

use crate::site::{assert_fails, single};

const PARAMETERS_MAX: usize = 32_766;

/// Passes requests through JSON.
struct Json(Db);

impl Connection<Sql> for Json {
    type Error = io::Error;

    async fn call(&self, request: &RequestOf<Sql>) -> io::Result<ResponseOf<Sql>> {
        let request = serde_json::from_slice(&serde_json::to_vec(request)?)?;
        Ok(self.0.raft().serve(request).await)
    }
}

fn remote(db: &Db) -> Db<(), impl Link<()> + use<>> {
    Db::remote(Client::<Sql, _>::new([Json(db.clone())]))
}

#[tokio::test]
async fn a_blob_takes_its_own_size_in_the_log() {
    let (_site, db) = single("CREATE TABLE t (a)").await;
    let blob = vec![7_u8; 6_500_000];
    db.execute("INSERT INTO t VALUES (?)", [&blob]).await.unwrap();
    let remote = remote(&db);
    remote.execute("INSERT INTO t VALUES (?)", [&blob]).await.unwrap();
    let count = remote.query_one::<i64>("SELECT count(*) FROM t WHERE a = ?", [&blob]).await;
    assert_eq!(count.unwrap(), 2);
}

#[tokio::test]
async fn commands_and_queries_have_the_same_size_limit() {
    async fn check(db: &Db<(), impl Link<()>>) {
        let text = "a".repeat(8 << 20);
        let error = db.execute("INSERT INTO t VALUES (?)", [&text]).await.unwrap_err();
        assert_eq!(error.retry(), Retry::No);
        assert_fails::<()>(Err(error), "larger than 8388608 bytes");
        assert_fails(db.query::<i64>("SELECT length(?)", [&text]).await, "larger than 8388608");
    }
    let (_site, db) = single("CREATE TABLE t (a)").await;
    check(&db).await;
    check(&remote(&db)).await;
}

#[tokio::test]
async fn parameters_and_tokens_are_limited_before_sqlite_sees_them() {
    let (_site, db) = single("CREATE TABLE t (a)").await;
    let insert = format!("INSERT INTO t VALUES (?){}", ", (?)".repeat(PARAMETERS_MAX - 1));
    let inserted = remote(&db).execute(&insert, vec![0; PARAMETERS_MAX]).await.unwrap();
    assert_eq!(inserted.changes, PARAMETERS_MAX as u64);
    assert_fails(db.execute(&insert, vec![0; PARAMETERS_MAX + 1]).await, "at most 32766 param");
    assert_fails(db.query::<i64>("SELECT ?", vec![0; PARAMETERS_MAX + 1]).await, "at most 32766");

    let list = format!("SELECT 1 IN ({}1)", "1,".repeat(250_000));
    assert_fails(db.execute(&list, ()).await, "at most 500000 tokens");
    assert_fails(db.query::<i64>(&list, ()).await, "at most 500000 tokens");
    let mut batch = Batch::new();
    batch.push(&format!("INSERT INTO t VALUES ('{}')", "1,".repeat(500_000)), ());
    db.batch(batch).await.unwrap();
}

#[test]
fn decoding_a_request_stops_at_the_limits() {
    // An error about the last element would show that it was reached.
    let statement = |count: usize, last: &str| {
        format!(r#"{{"sql": "", "params": [{}{last}]}}"#, "0,".repeat(count))
    };
    let command_error = |statements: String| {
        let text = format!(r#"{{"sql": {{"statements": [{statements} []]}}}}"#);
        serde_json::from_str::<SqlCommand<()>>(&text).unwrap_err().to_string()
    };
    let too_long = statement(PARAMETERS_MAX + 1, "[]");
    let query = format!(r#"{{"sql": {{"statement": {too_long}}}}}"#);
    let steps = r#"[{"sql": ""}, {"changes": 0}],"#.repeat(65_537);
    let transaction = format!(r#"{{"transaction": {{"steps": [{steps} []]}}}}"#);
    for (error, expected) in [
        (serde_json::from_str::<SqlCommand<()>>(&transaction).unwrap_err().to_string(), "65536"),
        (serde_json::from_str::<SqlQuery<()>>(&query).unwrap_err().to_string(), "32766 parameters"),
        (command_error(too_long + ","), "32766 parameters"),
        (command_error(r#"{"sql": ""},"#.repeat(65_537)), "65536 statements"),
        (command_error((statement(32_000, "0") + ",").repeat(33)), "1048576 parameters"),
    ] {
        assert!(error.contains(expected), "{error}");
    }
}

/// Returns the entry of one statement, whose `params` are given in MessagePack.
fn entry_with_params(sql: &str, params: &[u8]) -> Vec<u8> {
    let text = json!({"sql": {"statements": [{"sql": sql}]}});
    let command = serde_json::from_value(text).unwrap();
    let (entry, _) = Persistent::<Sql, Sqlite>::encode_command(&command).unwrap();
    let start = entry.strip_suffix(b"\x90\xa7version\0").unwrap();
    [start, params, b"\xa7version\0"].concat()
}

#[tokio::test]
async fn the_entries_of_earlier_releases_still_apply() {
    let (_site, db) = single("CREATE TABLE t (a)").await;
    let insert = "INSERT INTO t VALUES (?)";
    let base64 = b"\x91\x81\xa4blob\xa4AP8=";
    // Kontiki 0.1.5 decodes this form too, although it does not write it.
    let binary = b"\x91\xc4\x02\x00\xff";
    let too_many = [&b"\xdc\x9c\x40"[..], &vec![0; 40_000]].concat();
    for params in [&base64[..], binary, &too_many] {
        db.raft().propose(entry_with_params(insert, params)).await.unwrap();
    }
    let rows: Vec<Vec<u8>> = db.query("SELECT a FROM t", ()).await.unwrap();
    assert_eq!(rows, [[0, 255], [0, 255]]);
}
