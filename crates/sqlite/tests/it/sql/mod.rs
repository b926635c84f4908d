//! Tests of `Db`, on real files and sockets.

#[path = "../../../examples/bank/logic.rs"]
mod bank;
mod feed;
mod history;
#[path = "../../../../kontiki/tests/support/log.rs"]
mod log;
mod porting;
mod processes;
mod rows;
mod scaling;
mod shared_port;
mod statements;
mod transactions;
mod vacuum;
mod watches;
