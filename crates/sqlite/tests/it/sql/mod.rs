//! Tests of `Db`, on real files and sockets.

#[path = "../../../examples/bank/logic.rs"]
mod bank;
mod extremes;
mod feed;
mod files;
mod history;
#[path = "../../../../kontiki/tests/it/support/log.rs"]
mod log;
mod migrations;
mod pending;
mod porting;
mod processes;
mod rehearsal;
mod repetitions;
mod rows;
mod scaling;
mod shared_port;
mod sizes;
mod statements;
mod transactions;
mod vacuum;
mod watches;
