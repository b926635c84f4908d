//! Integration tests of the simulator, linked into one binary. The `long` target has the slow ones.

mod determinism;
mod drawn;
mod groups;
mod identity;
mod lab_check;
mod labs;
mod linear;
mod log_end;
mod picture;
mod reads;
#[cfg(feature = "server")]
mod server;
mod swarm;
mod tier;
