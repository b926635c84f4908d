//! Tests of the SQLite adapter, and of the library's support for databases.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod adapter;
#[path = "../support/app.rs"]
mod app;
mod apply_before;
mod cluster;
#[path = "../support/entries.rs"]
mod entries;
mod limits;
mod maintenance;
mod mistakes;
mod released;
mod remote;
mod rules;
#[path = "../support/site.rs"]
mod site;
mod sql;
mod topologies;
