//! The error of a remote client.

use std::time::Duration;

use crate::{Retry, typed::Constraint};

/// The error returned when a [`Client`](super::Client) gets no response to a request.
///
/// For a [prepared](super::Client::prepare) request, it describes only the latest call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The command is invalid or too large, or every connection has
    /// [misdirected](super::Connection::is_misdirected) it. It was not applied.
    #[error("command rejected: {0}")]
    Rejected(String),
    /// No server accepted the command before the timeout. It was not applied.
    #[error("the cluster is unavailable: {0}")]
    Unavailable(String),
    /// The command is applied at most once, possibly later. Contains the last failure.
    #[error("command outcome unknown; the command may still be applied: {0}")]
    Unknown(String),
    /// The session was evicted or closed, has released the command, or belongs to another cluster.
    /// The command was applied at most once, and will not be applied later.
    #[error("the session has expired; the command may already have been applied")]
    Expired,
    /// The command was applied, but the response that was cached for a retry cannot be decoded.
    #[error("the command was applied, but its cached response cannot be decoded")]
    Response,
    /// An application on a [database](crate::db) has rolled the command back, or rejected the query.
    /// It had no effect.
    #[error("the request was aborted: {0}")]
    Aborted(String),
    /// The cluster was restored or rebuilt since the start of a [`Feed`](super::Feed). It may have
    /// lost events, and reused their cursors.
    #[error("the cluster was restored or rebuilt; read its state again, and start a new feed")]
    Restored,
    /// A server was still running the query when the client's timeout, which this contains, expired.
    ///
    /// The client first asks after 1.5 seconds whether a query is running. With a shorter timeout, it
    /// reports [`Unavailable`](Self::Unavailable) instead.
    #[error("the query did not finish within {0:?}; split it, or add an index")]
    QueryTimeout(Duration),
}

impl ClientError {
    /// Returns the kind of constraint whose violation has aborted the command, if that was the cause.
    #[must_use]
    pub fn constraint(&self) -> Option<Constraint> {
        let Self::Aborted(reason) = self else { return None };
        Constraint::of(reason)
    }

    /// Returns whether it is safe to execute the command again as a *new* command. Sending the same
    /// prepared request again is always safe.
    #[must_use]
    pub fn retry(&self) -> Retry {
        match self {
            Self::Rejected(_) | Self::Response | Self::Aborted(_) | Self::Restored => Retry::No,
            Self::Unavailable(_) | Self::QueryTimeout(_) => Retry::Safe,
            Self::Unknown(_) | Self::Expired => Retry::AtRisk,
        }
    }
}
