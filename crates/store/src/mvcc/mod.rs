//! etcd's semantics: applies commands to the state, and reads it at a revision.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `state`, `txn`, `read` | writes, transactions and ranges |
//! | `response_limit`, `deferred` | response size limits, and deferred reads at pinned revisions |
//! | `capacity` | limits on the bytes that one command writes |
//! | `metadata` | replicated records outside the key space |
//! | `import` | appending events with the revisions of another store |
//! | `hash` | hashes for detecting divergence |

pub(crate) mod capacity;
pub(crate) mod deferred;
pub(crate) mod hash;
pub(crate) mod import;
pub(crate) mod metadata;
pub(crate) mod read;
pub(crate) mod response_limit;
pub(crate) mod state;
pub(crate) mod txn;
