//! Tests of the SQLite adapter, and of the library's support for databases.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod adapter;
#[path = "../support/app.rs"]
mod app;
mod apply_before;
mod cluster;
mod limits;
mod maintenance;
mod mistakes;
mod plans;
mod recovery_variables;
mod released;
mod remote;
mod rules;
mod savepoints;
#[path = "../support/site.rs"]
mod site;
mod sql;
mod topologies;
