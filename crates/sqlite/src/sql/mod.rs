//! A ready application that replicates SQL statements. Start with [`Db`](crate::Db).
//!
//! This module has the types that appear in its methods and messages, and those for adding commands and
//! queries in Rust. See [`extension!`](crate::extension).

mod application;
mod batch;
mod bounded;
mod builder;
mod checks;
mod cost;
mod decode;
mod error;
mod extension;
mod feed;
mod fields;
pub(crate) mod handle;
mod legacy;
mod link;
mod migrations;
mod names;
mod rehearsal;
mod script;
mod statement;
mod transaction;
mod vacuum;
mod value;

pub use application::{Sql, SqlAnswer, SqlCommand, SqlQuery, SqlResponse};
pub use builder::Builder;
pub use decode::DecodeError;
pub use error::Error;
pub use extension::{Command, CommandOf, Extension, Query, QueryOf};
pub use feed::{Feed, LocalFeed};
pub use handle::Watch;
pub use link::{Link, Local, Remote};
pub use statement::{Batch, Output, Params, Statement};
pub use transaction::Transaction;
pub use value::Value;
