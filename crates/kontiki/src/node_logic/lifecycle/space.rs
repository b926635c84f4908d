//! How a node divides its disk.
