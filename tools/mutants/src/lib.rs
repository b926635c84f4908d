//! Mutation testing: injects known bugs and checks that tests or simulations detect them.
//!
//! All mutants of the [`catalog`] are [woven](weave) into one copy of the [`workspace`], where an
//! environment variable activates one of them. `docs/internals/testing.md` describes the command
//! line.

pub mod catalog;
pub mod detect;
pub mod driver;
mod functions;
pub mod report;
mod tokens;
pub mod weave;
pub mod workspace;

/// A result whose error is only displayed.
pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
