//! A ledger that serves its clients, its peers and its operators on one port.
//!
//! Run `ledger DIR ADDRESS SEED...` in a directory with the files `cluster.secret` and `admin.token`.
//! `kubernetes.yaml` deploys it, and sets these variables:
//!
//! - `LEDGER_LISTEN` is the address to listen on. It allows plaintext HTTP beyond loopback.
//! - `LEDGER_LEAVE_SECONDS` makes a node that is not a seed leave its cluster at SIGTERM, and delete
//!   `DIR`. If it has not left after that time, it stops and keeps its data.

mod accounts;
mod transfer;

use std::{env, error::Error, fs, process::ExitCode, time::Duration};

use kontiki_http::axum::{Router, routing::get, routing::post};
use kontiki_http::{Access, Peers, admin_router, trust_network};
use kontiki_sqlite::{Db, Secret};
use tokio::time::{sleep, timeout};

const MIGRATIONS: [&str; 2] =
    [include_str!("migrations/1_accounts.sql"), include_str!("migrations/2_transfers.sql")];

const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let Err(error) = run().await else { return ExitCode::SUCCESS };
    tracing::error!("{}", kontiki::with_causes(&*error));
    ExitCode::FAILURE
}

async fn run() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [dir, address, seeds @ ..] = &arguments[..] else {
        return Err("usage: ledger DIR ADDRESS SEED...".into());
    };
    let leave_seconds = env::var("LEDGER_LEAVE_SECONDS").ok().map(|text| text.parse()).transpose();
    let leave_seconds = leave_seconds.map_err(|error| format!("LEDGER_LEAVE_SECONDS: {error}"))?;
    // The first process of a container ignores SIGTERM until it has a handler.
    #[cfg(unix)]
    let mut stop = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    #[cfg(windows)]
    let mut stop = tokio::signal::windows::ctrl_c()?;

    let peers = Peers::with_secret(Secret::from_file("cluster.secret")?)?;
    let token = fs::read_to_string("admin.token");
    let operators = Access::bearer(token.map_err(|error| format!("admin.token: {error}"))?);
    let listen = env::var("LEDGER_LISTEN").map_or_else(|_| address.clone().into(), trust_network);
    let port = peers.listen(listen).await?;
    let node = Db::builder(dir, address, seeds).migrations(MIGRATIONS);
    let db = tokio::select! {
        db = node.start_with(|node| node.streams(peers.streams())) => db?,
        _ = stop.recv() => return Ok(()),
    };

    let routes = Router::new()
        .route("/accounts", get(accounts::list))
        .route("/accounts/{id}", post(accounts::open))
        .route("/transfer/{from}/{to}/{amount}", post(transfer::handle))
        .with_state(db.clone())
        .merge(admin_router(db.raft().clone(), operators));
    let signal = async { stop.recv().await.unwrap_or_default() };
    tokio::select! {
        () = port.serve_with_shutdown(routes, signal, DRAIN_TIMEOUT) => {}
        error = db.stopped() => return Err(error.into()),
    }

    if let Some(seconds) = leave_seconds
        && !seeds.contains(address)
    {
        if timeout(Duration::from_secs(seconds), leave(&db)).await.is_ok() {
            // A removed node can join again only with an empty directory.
            return Ok(fs::remove_dir_all(dir)?);
        }
        tracing::warn!(
            "the node has not left; if it does not return, run `kontiki admin members remove {}`",
            db.raft().identity().id
        );
    }
    Ok(db.shutdown().await?)
}

/// A refusal can end, as when another member is restarting.
async fn leave(db: &Db) {
    while let Err(error) = db.leave().await {
        tracing::warn!(%error, "the node has not left yet");
        sleep(Duration::from_secs(1)).await;
    }
}
