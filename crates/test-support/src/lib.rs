//! Utilities shared by the tests and benchmarks of several crates.

#![expect(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a panic fails the test")]
#![expect(clippy::missing_errors_doc, reason = "callers only report the errors")]

mod disk;
pub mod golden;
#[cfg(feature = "grpc")]
pub mod grpc;
#[cfg(unix)]
pub mod permissions;
mod ports;
mod process;
pub mod procfs;
pub mod proxy;
pub mod raw;
#[cfg(feature = "servers")]
#[expect(clippy::print_stderr, reason = "failures include the server logs")]
pub mod servers;
mod values;
#[cfg(feature = "wait")]
mod wait;

pub use disk::{DiskHooks, HookedDisk};
pub use ports::{base_port, free_ports, wait_until_free};
pub use process::{Process, Worker, binary, example};
pub use values::incompressible;
#[cfg(feature = "wait")]
pub use wait::eventually;
