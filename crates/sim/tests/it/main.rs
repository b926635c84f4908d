//! Integration tests of the simulator, linked into one binary.

mod backup;
mod book;
mod determinism;
mod distant;
mod drawn;
mod found;
mod groups;
mod identity;
mod labs;
mod linear;
mod picture;
mod reads;
mod released;
#[cfg(feature = "server")]
mod server;
mod swarm;
mod tier;
mod user;
#[cfg(feature = "store")]
mod user_store;
