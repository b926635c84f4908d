//! The decisions at the edges of a node's life. Every runtime and the simulator call these, and
//! only supply the I/O.

pub mod open;
pub mod join;

pub mod recover;

pub mod retention;

pub mod space;
