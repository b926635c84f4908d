//! A statement that runs for many rows of parameters.

use kontiki::db::{Constraint, Rules};
use kontiki_sqlite::{
    Db,
    sql::{Batch, Error, Link, Output},
};
use serde_json::json;

use super::rehearsal::remote;
use crate::site::{Site, assert_fails, contents, single};

const USERS: &str = "CREATE TABLE users (id INTEGER PRIMARY KEY, name UNIQUE)";
const INSERT: &str = r#"INSERT OR IGNORE INTO "users" (name) VALUES (?) RETURNING "id" + 10"#;

async fn insert_many(db: &Db<(), impl Link<()>>) {
    let output = db.execute_many(INSERT, [["a"], ["b"], ["a"], ["c"]]).await.unwrap();
    assert_eq!((output.changes, output.last_insert_rowid), (3, 3));
    assert_eq!(output.all::<i64>().unwrap(), [11, 12, 13]);
    assert_eq!(output.columns, [r#""id" + 10"#]);
    let duplicate = db.execute_many("INSERT INTO users (name) VALUES (?)", [["d"], ["e"], ["a"]]);
    assert_eq!(duplicate.await.unwrap_err().constraint(), Some(Constraint::Unique));
    let delete = "DELETE FROM users WHERE id = (SELECT min(id) FROM users)";
    assert_eq!(db.execute_many(delete, [(); 5]).await.unwrap().changes, 3);
    assert_eq!(db.execute_many("nonsense", [(); 0]).await.unwrap(), Output::default());
}

#[tokio::test]
async fn many_rows_have_the_same_result_under_all_rules_and_from_a_client() {
    for rules in [Rules::SECOND, Rules::THIRD, Rules::LATEST] {
        let site = Site::new(3);
        let nodes = site.start(|node| node.migrations([USERS]).hold_rules(rules)).await;
        insert_many(&nodes[0]).await;
        insert_many(&remote(&nodes[1])).await;
        // Only the latest rules have an entry that fits.
        let padded = format!("INSERT INTO users (id) VALUES (?) /* {} */", "x".repeat(10_000));
        let result = nodes[0].execute_many(&padded, (0..1_000).map(|id| [id])).await;
        assert_eq!(result.is_ok(), rules == Rules::LATEST, "{result:?} under {rules}");
        contents(&nodes).await;
    }
}

#[tokio::test]
async fn a_repeated_statement_has_the_results_of_separate_ones() {
    let statements = [
        (INSERT, ["a", "a", "b"]),
        ("INSERT INTO users (name) VALUES (?)", ["c", "d", "c"]),
        ("SELECT count(*), ? FROM users", ["a", "b", "c"]),
        ("INSERT INTO users VALUES (last_insert_rowid() - 1, ?)", ["x", "y", "z"]),
        ("SELECT zeroblob(400000), ?", ["a", "b", "c"]),
    ];
    for (sql, rows) in statements {
        let mut results = Vec::new();
        for is_repeated in [true, false] {
            let (_site, db) = single(USERS).await;
            let mut batch = Batch::new();
            batch.push("INSERT INTO users VALUES (1, 'first')", ());
            for (row, padding) in rows.iter().zip(0..) {
                batch.push(
                    &(sql.to_owned() + &" ".repeat(if is_repeated { 0 } else { padding })),
                    [row],
                );
            }
            results.push(db.batch(batch).await.map_err(|error| error.to_string()));
        }
        assert_eq!(results[0], results[1], "{sql}");
    }
}

#[tokio::test]
async fn invalid_rows_and_a_clients_repetition_are_refused() {
    let (_site, db) = single(USERS).await;
    for rows in [[vec![1], vec![]], [vec![], vec![1]], [vec![1], vec![1, 2]]] {
        assert_fails(db.execute_many(INSERT, rows).await, "same number of parameters");
    }
    assert!(matches!(db.execute_many(INSERT, [(1, 2); 2]).await, Err(Error::Aborted(_))));
    assert_fails(db.execute_many(INSERT, (0..).map(|id| [id])).await, "at most 65536");
    assert_fails(db.execute_many(&" ".repeat(1 << 20), [(); 100]).await, "too long");

    let statement = json!({"sql": "DELETE FROM users"});
    let command = json!({"repetition": {"statement": statement, "count": 1, "version": 0}});
    let error = db.raft().execute(serde_json::from_value(command).unwrap()).await.unwrap_err();
    assert!(error.to_string().contains("use a batch"), "{error}");
}
