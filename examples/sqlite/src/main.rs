//! One node of a three-node replicated SQLite database. Each line of stdin is a SQL statement.

use std::{env, error::Error, fs, path::PathBuf};

use kontiki::{ClientSession, Raft, SessionError};
use replicated_sqlite::{Answer, Database};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let id: u64 = env::args().nth(1).ok_or("usage: replicated-sqlite 1|2|3 [PORT]")?.parse()?;
    let port: u64 = env::args().nth(2).map_or(Ok(7100), |port| port.parse())?;
    let dir = PathBuf::from(format!("sqlite-data/{id}"));
    fs::create_dir_all(&dir)?;

    let raft = Raft::builder(id, Database::open(&dir.join("state.sqlite"))?)
        .data_dir(dir.join("raft"))
        .bootstrap([1, 2, 3].map(|id| (id, format!("127.0.0.1:{}", port + id))))
        .sessions()
        .start()
        .await?;
    let mut session = None;
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(sql) = lines.next_line().await? {
        let is_read = sql.trim_start().get(..6).is_some_and(|it| it.eq_ignore_ascii_case("select"));
        let answer = if is_read {
            // A linearizable read observes all writes acknowledged by any node.
            raft.read(move |database| database.query(&sql)).await.map_err(|error| error.to_string())
        } else {
            write(&raft, &mut session, sql).await.map_err(|error| error.to_string())
        };
        match answer.flatten() {
            Ok(rows) if rows.is_empty() => println!("ok"),
            Ok(rows) => println!("{rows}"),
            Err(error) => println!("error: {error}"),
        }
    }
    raft.shutdown().await?;
    Ok(())
}

/// Executes a statement exactly once. After an error, the next statement opens a new session.
async fn write(
    raft: &Raft<Database>,
    current: &mut Option<ClientSession<Database>>,
    sql: String,
) -> Result<Answer, SessionError> {
    let session = match current.take() {
        Some(session) => session,
        None => raft.session().await?,
    };
    let applied = session.propose(sql).await?;
    *current = Some(session);
    Ok(applied.response)
}
