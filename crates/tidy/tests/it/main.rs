//! Repository checks: crate dependencies, source rules and documentation.

mod book;
mod ci;
mod crates;
mod docs;
mod errors;
mod layers;
mod links;
mod metrics;
mod sources;
