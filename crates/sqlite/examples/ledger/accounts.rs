//! Opens and lists accounts.

use kontiki_http::axum::{extract::Path, extract::State, http::StatusCode};
use kontiki_sqlite::{Db, sql};

type Reply = Result<String, (StatusCode, String)>;

/// Opening an account twice has no effect, so a client can retry after any error.
pub(crate) async fn open(State(db): State<Db>, Path(id): Path<i64>) -> Reply {
    let insert = "INSERT INTO accounts VALUES (?, 0) ON CONFLICT DO NOTHING";
    db.execute(insert, [id]).await.map_err(|error| unavailable(&error))?;
    Ok(String::new())
}

/// Returns a line with the ID and the balance of each account.
pub(crate) async fn list(State(db): State<Db>) -> Reply {
    let select = "SELECT format('%d %d', id, balance) FROM accounts ORDER BY id";
    let lines: Vec<String> = db.query(select, ()).await.map_err(|error| unavailable(&error))?;
    Ok(lines.join("\n") + "\n")
}

fn unavailable(error: &sql::Error) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}
