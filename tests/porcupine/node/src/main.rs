//! One node of a cluster that stores registers. It uses only the public API.
//!
//! The driver in the parent directory starts it, with its [`Settings`] as one JSON argument.
//! With two arguments, it only creates the SQLite file for an import.

mod host;
mod settings;
mod sql;
mod transactions;
mod typed;

use std::{error::Error, fmt::Display};

use axum::{Router, http::StatusCode};
use kontiki::{Fault, Raft};
use kontiki_http::{Access, Servable, trust_network};

use settings::{Kind, Settings};

type Failure = Box<dyn Error + Send + Sync>;

/// The failure of one of this program's own routes.
type Refusal = (StatusCode, String);

fn unavailable(error: impl Display) -> Refusal {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

/// The routes of `kontiki-http`, for clients and for operators.
fn library_routes<S: Servable>(raft: &Raft<S>) -> Router {
    kontiki_http::router(raft.clone(), Access::anyone())
        .merge(kontiki_http::admin_router(raft.clone(), Access::anyone()))
}

async fn serve(
    settings: &Settings,
    routes: Router,
    stopped: impl Future<Output = Fault>,
) -> Result<(), Failure> {
    tokio::select! {
        result = kontiki_http::serve(trust_network(&settings.http), routes) => Ok(result?),
        fault = stopped => Err(fault.into()),
    }
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<(), Failure> {
    tracing_subscriber::fmt().init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let settings: Settings = match &arguments[..] {
        [settings] => serde_json::from_str(settings)?,
        [file, script] => return sql::create(file.as_ref(), script),
        _ => return Err("usage: kontiki-registers (SETTINGS | SQLITE-FILE SCRIPT)".into()),
    };
    match &settings.kind {
        Kind::Typed { seeds } => typed::run(&settings, seeds).await,
        Kind::Sql(database) => sql::run(&settings, database).await,
        Kind::Host { id, peers } => host::run(&settings, *id, peers).await,
    }
}
