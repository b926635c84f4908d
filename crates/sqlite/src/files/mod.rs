//! The files of a database, and how they are copied and verified.

mod advice;
pub(crate) mod copy;
mod erase;
pub(crate) mod location;
pub(crate) mod plain;
mod vacuum;
pub(crate) mod verify;
