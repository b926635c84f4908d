//! One node of a three-node SQLite database, built on the traits of `kontiki::db` instead of `Db`.
//! Each line of stdin is a SQL statement.
//!
//! Run `cargo run -p kontiki-sqlite --example shell 1`, then `2` and `3` in two more terminals.

#![expect(clippy::print_stdout, reason = "the example prints its results")]

mod app;

use std::{env, error::Error};

use kontiki::{Raft, db::Persistent};
use kontiki_sqlite::Sqlite;
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let id: u64 = env::args().nth(1).ok_or("usage: shell 1|2|3 [PORT]")?.parse()?;
    let port: u64 = env::args().nth(2).map_or(Ok(7100), |port| port.parse())?;
    let database = Sqlite::open(format!("sqlite-data/{id}/state.sqlite"))?;
    let raft = Raft::builder(id, Persistent::new(app::Shell, database)?)
        .data_dir(format!("sqlite-data/{id}/raft"))
        .bootstrap([1, 2, 3].map(|id| (id, format!("127.0.0.1:{}", port + id))))
        .start()
        .await?;

    let mut lines = BufReader::new(stdin()).lines();
    while let Some(sql) = lines.next_line().await? {
        let is_read =
            sql.trim_start().get(..6).is_some_and(|word| word.eq_ignore_ascii_case("select"));
        let rows = if is_read {
            raft.query(sql).await.map_err(|error| error.to_string())
        } else {
            raft.execute(sql).await.map_err(|error| error.to_string())
        };
        match rows {
            Ok(rows) if rows.is_empty() => println!("ok"),
            Ok(rows) => println!("{rows}"),
            Err(error) => println!("error: {error}"),
        }
    }
    raft.shutdown().await?;
    Ok(())
}
