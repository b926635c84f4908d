//! Reads, compare-and-swaps and transfers that decide in the closure of `Db::transaction`.

use axum::{Json, extract::State, http::StatusCode};
use kontiki::Retry;
use kontiki_sqlite::{
    Db,
    sql::{Batch, Error, Transaction},
};
use serde::Deserialize;

use crate::Refusal;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Request {
    operation: Operation,
    /// The mistake of a control.
    without_digests: bool,
}

/// Each responds with the earlier state of its register or bank.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Operation {
    Read { key: u32 },
    Write { key: u32, expect: Option<String>, value: String },
    Audit { bank: u32 },
    Transfer { bank: u32, from: u32, to: u32, amount: i64, name: String },
}

type Write = (&'static str, (u32, String));

enum Rollback {
    /// An account lacks the amount. These are the balances.
    Declined(String),
    Failed(Error),
}

impl From<Error> for Rollback {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

pub async fn handle(
    State(db): State<Db>,
    Json(Request { operation, without_digests }): Json<Request>,
) -> Result<Json<String>, Refusal> {
    let result = if without_digests {
        run_unchecked(&db, operation).await
    } else {
        run(&db, operation).await
    };
    match result {
        Ok(seen) | Err(Rollback::Declined(seen)) => Ok(Json(seen)),
        Err(Rollback::Failed(error)) => {
            let status = match error.retry() {
                Retry::Safe | Retry::Elsewhere => StatusCode::SERVICE_UNAVAILABLE,
                Retry::AtRisk => StatusCode::GATEWAY_TIMEOUT,
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            };
            Err((status, kontiki::with_causes(&error)))
        }
    }
}

async fn run(db: &Db, operation: Operation) -> Result<String, Rollback> {
    let mut has_run = false;
    db.transaction(move |tx| {
        if std::mem::replace(&mut has_run, true) {
            println!("transaction repeated"); // the driver counts these
        }
        let (seen, writes) = operation.decide(tx)?;
        for (sql, params) in writes {
            tx.execute(sql, params)?;
        }
        Ok(seen)
    })
    .await
}

/// Logs the decided statements without what was read, as an entry without digests would.
async fn run_unchecked(db: &Db, operation: Operation) -> Result<String, Rollback> {
    let (seen, writes) = db.transaction(move |tx| operation.decide(tx)).await?;
    if !writes.is_empty() {
        let mut batch = Batch::new();
        for (sql, params) in writes {
            batch.push(sql, params);
        }
        db.batch(batch).await?;
    }
    Ok(seen)
}

impl Operation {
    /// The writes are unconditional, so only the digests protect them.
    fn decide(&self, tx: &Transaction) -> Result<(String, Vec<Write>), Rollback> {
        let value_of =
            |key| tx.query_one::<String>("SELECT value FROM registers WHERE key = ?", [key]);
        match self {
            Self::Read { key } => Ok((value_of(key)?, Vec::new())),
            Self::Write { key, expect, value } => {
                let seen = value_of(key)?;
                let write =
                    ("UPDATE registers SET value = ?2 WHERE key = ?1", (*key, value.clone()));
                let holds = expect.as_ref().is_none_or(|expect| *expect == seen);
                Ok((seen, if holds { vec![write] } else { Vec::new() }))
            }
            Self::Audit { bank } => Ok((describe(&accounts(tx, *bank)?), Vec::new())),
            Self::Transfer { bank, from, to, amount, name } => {
                let accounts = accounts(tx, *bank)?;
                let (from, to) = (accounts[*from as usize], accounts[*to as usize]);
                if from.1 < *amount {
                    return Err(Rollback::Declined(describe(&accounts)));
                }
                let update = "UPDATE accounts SET balance = ?2 WHERE id = ?1";
                let writes = vec![
                    (update, (from.0, (from.1 - amount).to_string())),
                    (update, (to.0, (to.1 + amount).to_string())),
                    ("INSERT INTO ledger VALUES (?, ?)", (*bank, name.clone())),
                ];
                Ok((describe(&accounts), writes))
            }
        }
    }
}

/// Returns the id and the balance of each.
fn accounts(tx: &Transaction, bank: u32) -> Result<Vec<(u32, i64)>, Error> {
    tx.query("SELECT id, balance FROM accounts WHERE bank = ? ORDER BY id", [bank])
}

fn describe(accounts: &[(u32, i64)]) -> String {
    accounts.iter().map(|(_, balance)| balance.to_string()).collect::<Vec<_>>().join(" ")
}
