//! Utilities shared by the tests and benchmarks of several crates.

mod disk;
mod ports;
mod values;

pub use disk::{DiskHooks, HookedDisk};
pub use ports::free_ports;
pub use values::incompressible;
