//! Moves money between two accounts in one transaction.

use kontiki_http::axum::{extract::Path, extract::State, http::StatusCode};
use kontiki_sqlite::{Db, sql};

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

pub(crate) async fn handle(
    State(db): State<Db>,
    Path(path): Path<(i64, i64, u32)>,
) -> (StatusCode, String) {
    match transfer(&db, path.0, path.1, path.2).await {
        Ok(left) => (StatusCode::OK, left.to_string()),
        Err(error @ TransferError::Declined) => (StatusCode::CONFLICT, error.to_string()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}
