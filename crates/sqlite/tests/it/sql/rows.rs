//! The types that rows are decoded into.

use std::collections::BTreeMap;

use chrono::{DateTime, NaiveDateTime, Utc};
use kontiki_sqlite::Db;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::json;

use crate::site::{assert_fails, single};

const SCHEMA: &str = "CREATE TABLE t (value, at DEFAULT CURRENT_TIMESTAMP)";

async fn select<T: DeserializeOwned>(db: &Db, columns: &str) -> T {
    db.query_one(&format!("SELECT {columns}"), ()).await.unwrap()
}

#[derive(Debug, PartialEq, Deserialize)]
struct Point {
    x: i64,
    y: i64,
}

#[tokio::test]
async fn a_single_blob_is_decoded_into_bytes() {
    let (_site, db) = single(SCHEMA).await;
    assert_eq!(select::<Vec<u8>>(&db, "x'00ff'").await, [0, 255]);
    assert_eq!(select::<Vec<u8>>(&db, "x''").await, [0; 0]);
    assert_eq!(select::<[u8; 2]>(&db, "x'00ff'").await, [0, 255]);
    // `Uuid::as_bytes` returns this type.
    let id: &[u8; 16] = &[7; 16];
    assert_eq!(db.query_one::<[u8; 16]>("SELECT ?", (id,)).await.unwrap(), *id);
    assert_fails(db.query::<Vec<u8>>("SELECT x'00', x'01'", ()).await, "expected u8");
}

#[tokio::test]
async fn json_is_decoded_into_lists_maps_and_structs() {
    #[derive(Debug, PartialEq, Deserialize)]
    struct Shape {
        tags: Vec<String>,
        text: String,
        sizes: BTreeMap<String, u8>,
        center: Option<Point>,
    }
    #[derive(Deserialize)]
    struct Center {
        center: Option<Point>,
    }
    const POINT: &str = "json_object('x', 1, 'y', 2) AS center";
    let point = || Point { x: 1, y: 2 };
    let (_site, db) = single(SCHEMA).await;
    let columns = format!(r#"'["a"]' AS tags, '[1]' AS text, '{{"s": 3}}' AS sizes, {POINT}"#);
    let expected = Shape {
        tags: vec!["a".into()],
        text: "[1]".into(),
        sizes: [("s".into(), 3)].into(),
        center: Some(point()),
    };
    assert_eq!(select::<Shape>(&db, &columns).await, expected);

    assert_eq!(select::<Point>(&db, POINT).await, point());
    assert_eq!(select::<Option<Point>>(&db, POINT).await, Some(point()));
    assert_eq!(select::<BTreeMap<String, i64>>(&db, POINT).await["y"], 2);
    assert_eq!(select::<Vec<i64>>(&db, "'[1, 2]'").await, [1, 2]);
    assert_eq!(select::<Vec<Vec<i64>>>(&db, "'[]'").await.len(), 0);
    // These types describe the row, although the JSON would match them too.
    assert_eq!(select::<Center>(&db, POINT).await.center, Some(point()));
    assert_eq!(select::<(Vec<Vec<i64>>,)>(&db, "'[[]]'").await.0.len(), 1);

    db.execute("INSERT INTO t (value) VALUES (?)", [json!(["a", "b"]).to_string()]).await.unwrap();
    assert_eq!(select::<(Vec<String>,)>(&db, "value FROM t").await.0, ["a", "b"]);
    for invalid in ["[1", "[1] 2", "[true]"] {
        let rows = db.query::<Vec<i64>>("SELECT ? AS list", [invalid]).await;
        assert_fails(rows, "column list: invalid type: string");
    }
}

#[tokio::test]
async fn timestamps_are_decoded_into_the_types_of_chrono() {
    #[derive(Debug, Deserialize)]
    struct Times {
        naive: NaiveDateTime,
        text: String,
        utc: Option<DateTime<Utc>>,
    }
    let (_site, db) = single(SCHEMA).await;
    db.execute("INSERT INTO t DEFAULT VALUES", ()).await.unwrap();
    let (text, seconds): (String, i64) = select(&db, "at, unixepoch(at) FROM t").await;
    let utc = DateTime::from_timestamp(seconds, 0).unwrap();
    let times: Times = select(&db, "at AS naive, at AS text, at AS utc FROM t").await;
    assert_eq!((times.naive, times.text, times.utc), (utc.naive_utc(), text, Some(utc)));
    assert_eq!(select::<NaiveDateTime>(&db, "at FROM t").await, utc.naive_utc());
    assert_eq!(select::<DateTime<Utc>>(&db, "at FROM t").await, utc);
    let precise: DateTime<Utc> = select(&db, "datetime(1.5, 'unixepoch', 'subsec')").await;
    assert_eq!(precise.timestamp_millis(), 1_500);

    // An error never blames a column that can be converted.
    let rows = db.query::<(NaiveDateTime, i64)>("SELECT at, 'a' AS count FROM t", ()).await;
    assert_fails(rows, "column count: invalid type");
    assert_fails(db.query::<Times>("SELECT at AS naive FROM t", ()).await, "missing field `text`");
    let rows = db.query::<i64>("SELECT '2020-01-02 03:04:05'", ()).await;
    assert_fails(rows, r#"string "2020-01-02 03:04:05""#);
}

#[tokio::test]
async fn a_row_that_matches_its_type_is_not_converted() {
    let (_site, db) = single(SCHEMA).await;
    assert_eq!(select::<Vec<u8>>(&db, "7").await, [7]);
    assert_eq!(select::<Vec<Vec<u8>>>(&db, "x''").await, [[0; 0]]);
    assert_eq!(select::<Vec<String>>(&db, r#"'["a"]'"#).await, [r#"["a"]"#]);
    assert_eq!(select::<BTreeMap<String, String>>(&db, "'{}' AS a").await["a"], "{}");
    assert_eq!(select::<serde_json::Value>(&db, "'[1]' AS a").await, json!({"a": "[1]"}));
    assert_eq!(select::<(serde_json::Value,)>(&db, "'[1]'").await.0, json!("[1]"));
}
