//! The entries and messages of the protocol.
//!
//! A custom [log](crate::storage) or [transport](crate::transport) stores and carries these types.
//! To run Raft in your own event loop, use the crate `kontiki-raft`.

pub use kontiki_raft::{
    Body, Envelope, Extension, Message, Payload, Promotion, Purpose, Report, RestoreError, Session,
};
