//! A ledger that serves its clients and its peers on one port.

use std::{env, error::Error};

use kontiki_http::Peers;
use kontiki_http::axum::{Router, extract::Path, extract::State, http::StatusCode, routing::post};
use kontiki_sqlite::{Db, Secret, sql};

const MIGRATIONS: [&str; 2] =
    [include_str!("migrations/1_accounts.sql"), include_str!("migrations/2_transfers.sql")];

#[derive(Debug, thiserror::Error)]
enum TransferError {
    #[error("unknown account, or insufficient funds")]
    Declined,
    #[error(transparent)]
    Db(#[from] sql::Error),
}

async fn transfer(db: &Db, from: i64, to: i64, amount: u32) -> Result<i64, TransferError> {
    db.transaction(move |tx| {
        let add = "UPDATE accounts SET balance = balance + ? WHERE id = ? RETURNING balance";
        let payer: Option<i64> = tx.query_optional(add, (-i64::from(amount), from))?;
        let payee: Option<i64> = tx.query_optional(add, (amount, to))?;
        let (Some(left @ 0..), Some(_)) = (payer, payee) else {
            return Err(TransferError::Declined); // discards both updates
        };
        let record = "INSERT INTO transfers (payer, payee, amount) VALUES (?, ?, ?)";
        tx.execute(record, (from, to, amount))?;
        Ok(left)
    })
    .await
}

async fn handle(State(db): State<Db>, Path(path): Path<(i64, i64, u32)>) -> (StatusCode, String) {
    match transfer(&db, path.0, path.1, path.2).await {
        Ok(left) => (StatusCode::OK, left.to_string()),
        Err(error @ TransferError::Declined) => (StatusCode::CONFLICT, error.to_string()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [dir, address, seeds @ ..] = &arguments[..] else {
        return Err("usage: ledger DIR ADDRESS SEED...".into());
    };
    let peers = Peers::with_secret(Secret::from_file("cluster.secret")?)?;
    let port = peers.listen(address).await?;
    let node = Db::builder(dir, address, seeds).migrations(MIGRATIONS);
    let db = node.start_with(|node| node.streams(peers.streams())).await?;
    let routes = Router::new().route("/transfer/{from}/{to}/{amount}", post(handle));
    tokio::select! {
        () = port.serve(routes.with_state(db.clone())) => Ok(()),
        error = db.stopped() => Err(error.into()),
    }
}
