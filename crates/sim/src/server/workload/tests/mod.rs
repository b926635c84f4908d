//! Scripted clients of a simulated cluster.

mod root_password;
mod timing;
