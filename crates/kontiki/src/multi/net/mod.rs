//! Communication between hosts. Only `tcp` performs I/O.

mod backlog;
pub(super) mod peers;
pub(super) mod survey;
pub(super) mod tcp;
mod transfer_windows;
pub(super) mod transfers;
pub(super) mod wire;
