//! Client sessions, which apply a retried command exactly once.
//!
//! Typed applications use them automatically. With byte commands, start at
//! [`Raft::session`](crate::Raft::session). See the
//! [guide](crate::guides::reads_and_writes#client-sessions).

pub use crate::{
    api::client_session::ClientSession,
    machine::{
        session_batch::SessionBatch,
        sessions::{
            SessionChanges, SessionCommand, SessionId, SessionLimits, SessionRefusal,
            SessionResponse, SessionRows, SessionStep, SessionTable,
        },
    },
};
