//! Utilities shared by the tests and benchmarks of several crates.

mod ports;

pub use ports::free_ports;
