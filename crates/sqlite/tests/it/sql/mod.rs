//! Tests of `Db`, on real files and sockets.

#[path = "../../../examples/bank/logic.rs"]
mod bank;
mod files;
mod history;
mod migrations;
mod processes;
mod rows;
mod statements;
