//! A key-value service that keeps its state in fjall, and replicates it with Kontiki.
//!
//! `docs/library/switching-from-openraft.md` explains it.

pub mod backups;
pub mod routes;
pub mod store;
