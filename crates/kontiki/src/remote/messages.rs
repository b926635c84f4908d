//! The messages between a client and a server. `docs/library/remote-clients.md` specifies them.

use std::sync::Arc;

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{Never, Overview, Protocol};
use crate::{api::client_session::SequenceGuard, machine::sessions::SessionId, typed::encoding};

/// No cluster has this origin. A query with it does not run, and returns the server's origin instead.
/// Kontiki 0.1.3 responds as to any foreign origin.
pub(super) const PROBE_ORIGIN: u64 = 1;

/// Clients recognize this text, so it must not change.
pub(super) const OTHER_ORIGIN: &str = "the feed belongs to another cluster; if the cluster was recreated on \
    purpose, read its state again, and start a new feed";

/// The request of a client with the protocol `P`.
pub type RequestOf<P> = Request<<P as Protocol>::Command, <P as Protocol>::Query>;

/// The response to a [`RequestOf`] the protocol `P`.
pub type ResponseOf<P> = Response<<P as Protocol>::Response, <P as Protocol>::Answer>;

pub(super) type OutcomeOf<P> = Outcome<<P as Protocol>::Response, <P as Protocol>::Answer>;

/// A request of a [`Client`](super::Client) whose commands have the type `C`, and whose queries
/// have the type `Q`.
///
/// It can be serialized in any serde format that preserves `C`. A command is applied at most once,
/// however often its request is sent.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Request<C, Q = Never> {
    pub(super) operation: Operation<C, Q>,
    /// Keeps the response cached while the request exists in its client's process.
    #[serde(skip)]
    pub(super) _guard: Option<Arc<SequenceGuard>>,
}

/// The response of a server whose commands return `R`, and whose queries return `A`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Response<R, A = Never>(pub(super) Outcome<R, A>);

/// Formats without field names depend on the order of the variants and fields.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Operation<C, Q> {
    Open,
    Execute {
        session: u64,
        sequence: u64,
        lowest_unanswered: u64,
        /// The client's `version_of` the command. An older server may have dropped its new fields.
        version: u32,
        command: C,
    },
    Close {
        session: u64,
        first_sequence: u64,
    },
    Query {
        /// The cluster that has answered the earlier queries of a feed.
        origin: Option<u64>,
        /// The client's `version_of_query`.
        version: u32,
        query: Q,
    },
    Admin(AdminOperation),
    /// Asks whether the server is rehearsing this command.
    Probe {
        session: u64,
        sequence: u64,
    },
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum AdminOperation {
    Overview,
    Remove { id: u64 },
    Transfer { to: Option<u64> },
}

/// Each failure describes one call. An earlier call may have applied the same command.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome<R, A> {
    Opened {
        session: u64,
        first_sequence: u64,
    },
    Applied(R),
    Closed,
    /// The call had no effect, and a retry may succeed.
    Unavailable(String),
    /// The call had no effect, and a retry will not help.
    Rejected(String),
    /// The call may take effect.
    Unknown(String),
    /// The session no longer has a record of the command.
    Expired {
        may_have_applied: bool,
    },
    /// The command was applied, but its cached response cannot be decoded.
    ResponseLost,
    /// The application has rolled back the command, or rejected the query.
    Aborted(String),
    Answered {
        origin: u64,
        answer: A,
    },
    /// The query has no answer yet.
    Pending,
    /// The query's origin is an earlier cluster.
    Restored,
    Overview(Overview),
    Removed,
    Transferred {
        leader: u64,
    },
    /// The response to a probe, or to a query with [`PROBE_ORIGIN`].
    Probed {
        origin: u64,
        /// Whether the server has been running the same request for over a second.
        is_running: bool,
    },
}

impl<C, Q> Operation<C, Q> {
    /// Whether a call has no effect, so that its outcome is never unknown.
    pub(super) fn is_read(&self) -> bool {
        matches!(
            self,
            Self::Query { .. } | Self::Probe { .. } | Self::Admin(AdminOperation::Overview)
        )
    }
}

impl<R, A> Outcome<R, A> {
    /// Whether this is the final response to a probe, in any release.
    pub(super) fn answers_probe(&self) -> bool {
        match self {
            Self::Probed { .. } | Self::Restored => true,
            Self::Unavailable(reason) => reason == OTHER_ORIGIN,
            _ => false,
        }
    }
}

impl<C, Q: Serialize + DeserializeOwned> Request<C, Q> {
    /// Returns the probe for a command or a query. It contains the same session or query, so it is
    /// routed and authorized alike.
    pub(super) fn probe(&self) -> Option<Self> {
        if let Operation::Execute { session, sequence, .. } = self.operation {
            return Some(Self::new(Operation::Probe { session, sequence }));
        }
        let Operation::Query { version, query, .. } = &self.operation else { return None };
        let query = encoding::decode_response(&encoding::response(query)).ok()?;
        let probe = Operation::Query { origin: Some(PROBE_ORIGIN), version: *version, query };
        (!self.is_probe()).then(|| Self::new(probe))
    }

    pub(super) fn is_probe(&self) -> bool {
        matches!(self.operation, Operation::Query { origin: Some(PROBE_ORIGIN), .. })
    }
}

impl<C, Q> Request<C, Q> {
    pub(super) fn new(operation: Operation<C, Q>) -> Self {
        Self { operation, _guard: None }
    }

    /// Returns the command, for example to authorize it. Returns `None` for any other request. If
    /// the application has queries, also authorize [`query`](Self::query).
    #[must_use]
    pub fn command(&self) -> Option<&C> {
        match &self.operation {
            Operation::Execute { command, .. } => Some(command),
            _ => None,
        }
    }

    /// Returns the query, for example to authorize it. Returns `None` for any other request.
    #[must_use]
    pub fn query(&self) -> Option<&Q> {
        match &self.operation {
            Operation::Query { query, .. } => Some(query),
            _ => None,
        }
    }

    /// Returns the session that the request uses or closes.
    #[must_use]
    pub fn session(&self) -> Option<SessionId> {
        match self.operation {
            Operation::Execute { session, .. }
            | Operation::Close { session, .. }
            | Operation::Probe { session, .. } => Some(SessionId(session)),
            Operation::Open | Operation::Query { .. } | Operation::Admin(_) => None,
        }
    }
}

impl<R, A> Response<R, A> {
    /// Returns the session that the request has opened, for example to record its owner.
    #[must_use]
    pub fn opened_session(&self) -> Option<SessionId> {
        match self.0 {
            Outcome::Opened { session, .. } => Some(SessionId(session)),
            _ => None,
        }
    }
}
