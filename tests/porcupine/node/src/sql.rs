//! A `Db` behind the HTTP API. The driver supplies the schema and the statements.

use std::path::Path;

use axum::{Json, extract::State, routing::post};
use kontiki_sqlite::{
    Db,
    rusqlite::{self, Connection, functions::FunctionFlags},
};

use crate::{
    Failure, Refusal, library_routes, serve,
    settings::{Database, Settings},
    transactions, unavailable,
};

pub async fn run(settings: &Settings, database: &Database) -> Result<(), Failure> {
    let mut node = Db::builder(&settings.dir, &settings.address, &database.seeds)
        .migrations(&database.migrations)
        .connection(register_log_function);
    if let Some(file) = &database.import {
        node = node.import(file, 1);
    }
    let db = node.start_with(|node| settings.configure(node)).await?;
    let routes = library_routes(db.raft())
        .route("/stale", post(query_stale).with_state(db.clone()))
        .route("/transaction", post(transactions::handle).with_state(db.clone()));
    serve(settings, routes, db.raft().stopped()).await
}

/// Creates a plain SQLite file.
pub fn create(path: &Path, script: &str) -> Result<(), Failure> {
    Ok(Connection::open(path)?.execute_batch(script)?)
}

/// `print(text)` tells the driver how far a migration has come.
fn register_log_function(connection: &Connection) -> rusqlite::Result<()> {
    connection.create_scalar_function("print", 1, FunctionFlags::SQLITE_UTF8, |call| {
        println!("{}", call.get::<String>(0)?);
        Ok(0)
    })
}

/// The HTTP API has only linearizable queries.
async fn query_stale(
    State(db): State<Db>,
    Json((sql, key)): Json<(String, u32)>,
) -> Result<Json<Vec<(String,)>>, Refusal> {
    db.query_stale(&sql, [key]).await.map(Json).map_err(unavailable)
}
