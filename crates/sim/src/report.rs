//! Output for people: traces, diagrams and the runs shown in the book.

pub mod book;
pub(crate) mod picture;
pub(crate) mod stopwatch;
pub(crate) mod trace;
