//! Repository checks: crate dependencies, source rules and documentation.

mod crates;
mod docs;
mod layers;
mod sources;
