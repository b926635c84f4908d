//! One node of a three-node replicated SQLite database. Each line of stdin is a SQL statement.

use std::{env, error::Error, path::Path};

use tokio::io::{AsyncBufReadExt, BufReader, stdin};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let id: u64 = env::args().nth(1).ok_or("usage: replicated-sqlite 1|2|3 [PORT]")?.parse()?;
    let port: u64 = env::args().nth(2).map_or(Ok(7100), |port| port.parse())?;
    let dir = format!("sqlite-data/{id}");
    let raft = replicated_sqlite::node(id, port, Path::new(&dir))?.start().await?;

    // ANCHOR: statements
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(sql) = lines.next_line().await? {
        let is_read = sql.trim_start().get(..6).is_some_and(|it| it.eq_ignore_ascii_case("select"));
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
    // ANCHOR_END: statements
    raft.shutdown().await?;
    Ok(())
}
