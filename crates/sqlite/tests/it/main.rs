//! Tests of the SQLite adapter, and of the library's support for databases.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod adapter;
mod app;
mod cluster;
mod limits;
mod maintenance;
mod mistakes;
mod released;
mod remote;
mod rules;
mod shell;
mod simulated;
mod simulation;
mod sql;
mod topologies;
