//! Refuses requests by their size, before anything decodes, checks or runs them.

use std::sync::Arc;

use serde::Serialize;

use super::{ExecuteError, FIRST_VERSION, Protocol, QueryError, TypedMachine, encoding, protocol};
use crate::{Raft, Rejection, SessionError};

/// Queries are not logged, so small entries are no reason to refuse one.
const QUERY_BYTES_MIN: usize = 8 << 20;

impl<A: Protocol, S: TypedMachine<Protocol = A>> Raft<S> {
    /// Returns the size above which this node refuses every encoded command and query. That is
    /// [`entry_bytes_max`](crate::Config::entry_bytes_max), and at least 8 MiB. A server can use it to
    /// refuse a request before decoding it.
    #[must_use]
    pub fn request_bytes_max(&self) -> usize {
        self.entry_bytes_max().max(QUERY_BYTES_MIN)
    }

    /// Like [`protocol::encode`], for a command that must fit in a log entry.
    #[inline]
    pub(crate) fn encode_entry(
        &self,
        command: &A::Command,
    ) -> Result<(Vec<u8>, u32), ExecuteError> {
        let invalid = |error| ExecuteError::Invalid(Arc::new(error));
        let version = A::version_of(command);
        if A::VERSION.max(FIRST_VERSION) < version {
            return protocol::encode::<A>(command).map_err(invalid); // it explains the mistake
        }
        let unchecked = encoding::Unchecked::of(version, command).map_err(invalid)?;
        let bytes_max = self.entry_bytes_max();
        if bytes_max < unchecked.byte_len() {
            return Err(SessionError::Rejected(Rejection::TooLarge { bytes_max }).into());
        }
        Ok((unchecked.check::<A::Command>().map_err(invalid)?, version))
    }

    pub(crate) fn check_query_size(&self, query: &impl Serialize) -> Result<(), QueryError> {
        let bytes_max = self.request_bytes_max();
        if bytes_max < encoding::size_of(query) {
            let reason = format!("the query is larger than {bytes_max} bytes; split it");
            return Err(QueryError::Aborted(reason));
        }
        Ok(())
    }
}
