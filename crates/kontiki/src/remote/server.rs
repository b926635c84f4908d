//! Handles the requests of remote clients on a node.

use std::{fmt, task::Poll, time::Duration};

use kontiki_raft::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{Instant, timeout, timeout_at};

use super::{
    Protocol, Queryable, Request, RequestOf, Response, ResponseOf,
    messages::{OTHER_ORIGIN, Operation, Outcome, PROBE_ORIGIN},
};
use crate::{
    Application, ExecuteError, NumberedCommand, Raft, ReadError, Rejection, Retry, SessionError,
    Typed,
    api::client_session::{DEFAULT_TIMEOUT, deadline_after},
    db::{Database, Persistent, QueryError, Transactional, TypedMachine},
    machine::sessions::{SessionCommand, SessionId, SessionRefusal},
    node_logic::{Reply, lifecycle::lineage::SessionOrigin},
    typed::{
        TypedResponse, protocol::Purpose, response, slow_queries::QueryKey, versions::Negotiation,
    },
};

/// How long a request waits until it can be proposed. A client abandons its first call after two
/// seconds, and would never receive a later refusal.
const READY_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a query waits for an answer before it tells the client to ask again. This is within
/// the client's first call, and makes a partitioned node notice that it has no quorum.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);

const OTHER_CLUSTER: &str = "the session belongs to another cluster; if the cluster was \
    recreated on purpose, create a new client";

const NOT_ADMIN: &str = "this endpoint accepts no administrative requests; see `Raft::serve_admin`";

impl<A: Application> Raft<Typed<A>> {
    /// Handles the request of a [remote client](crate::remote). Works on any node. Failures are
    /// part of the response, and the client retries them.
    ///
    /// A request that cannot be proposed within half a second, or that the leader rejects, returns
    /// the reason. One that was proposed waits for its outcome, for up to 30 seconds.
    ///
    /// Sessions are not authenticated. If clients do not trust each other, check that
    /// [`Request::session`] belongs to the caller.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the command is applied at most once and can be retried.
    pub async fn serve(&self, request: Request<A::Command>) -> Response<A::Response> {
        let no_query = async |query, _| match query {};
        self.serve_with(request, no_query).await
    }
}

impl<A: Queryable> Raft<Typed<A>> {
    /// Like [`serve`](Self::serve), and also answers queries.
    ///
    /// # Cancel safety
    ///
    /// See [`serve`](Self::serve).
    pub async fn serve_with_queries(&self, request: RequestOf<Typed<A>>) -> ResponseOf<Typed<A>> {
        self.serve_with(request, |query, deadline| self.poll_query(query, deadline)).await
    }
}

impl<A: Transactional<D>, D: Database> Raft<Persistent<A, D>> {
    /// Handles the command or the query of a [remote client](crate::remote). Works on any node.
    /// Failures are part of the response, and the client retries them.
    ///
    /// A command waits for its outcome for up to 30 seconds, and a query waits for a change for up to
    /// one second. Requests are not authenticated. To authorize them, check [`Request::command`],
    /// [`Request::query`] and [`Request::session`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the command is applied at most once and can be retried. A query is
    /// interrupted, so drop the future when the client disconnects. Otherwise, a query runs for at most
    /// ten minutes, or for 30 seconds if all query threads are busy.
    pub async fn serve(&self, request: RequestOf<A>) -> ResponseOf<A> {
        self.serve_with(request, |query, deadline| self.poll_view(query, deadline)).await
    }
}

impl<A: Protocol, S: TypedMachine<Protocol = A>> Raft<S> {
    /// `poll` runs a query on the local state, until it has an answer or reaches the deadline.
    async fn serve_with<
        Q: Serialize + DeserializeOwned,
        T,
        F: Future<Output = Result<Poll<T>, QueryError>>,
    >(
        &self,
        request: Request<A::Command, Q>,
        poll: impl FnOnce(Q, Instant) -> F,
    ) -> Response<A::Response, T> {
        let ready_by = deadline_after(READY_TIMEOUT);
        Response(match request.operation {
            Operation::Query { origin, version, query } => {
                if let Err(QueryError::Aborted(reason)) = self.check_query_size(&query) {
                    return Response(Outcome::Aborted(reason));
                }
                let key = QueryKey::of(&query);
                let answer = poll(query, deadline_after(WAIT_TIMEOUT));
                let outcome =
                    Box::pin(self.run_query_after(key, origin, version, ready_by, answer));
                // A slow probe must not find itself.
                let outcome = match origin {
                    Some(PROBE_ORIGIN) => outcome.await,
                    _ => self.client().slow_queries.track(key, outcome).await,
                };
                outcome.unwrap_or_else(|error| match error {
                    QueryError::Aborted(reason) => Outcome::Aborted(reason),
                    error => failure(error.retry(), &error),
                })
            }
            operation => {
                let outcome = self.run_operation(operation, ready_by).await;
                outcome.unwrap_or_else(|error| failure(error.retry(), &error))
            }
        })
    }

    /// Checks that this node may answer a query, and then polls `answer`.
    async fn run_query_after<T>(
        &self,
        key: QueryKey,
        origin: Option<u64>,
        version: u32,
        ready_by: Instant,
        answer: impl Future<Output = Result<Poll<T>, QueryError>>,
    ) -> Result<Outcome<A::Response, T>, QueryError> {
        if !self.has_leader_by(ready_by).await {
            return Err(ReadError::Rejected(Rejection::NotLeader { leader: None }).into());
        }
        self.prepare_query(version, ready_by).await?;
        let own = match self.session_tag(ready_by).await {
            Ok(own) => own,
            Err(error) => return Ok(Outcome::Unavailable(error.to_string())),
        };
        if origin == Some(PROBE_ORIGIN) {
            return Ok(Outcome::Probed {
                origin: own,
                is_running: self.client().slow_queries.contains(key),
            });
        }
        let cluster = self.identity().cluster;
        match origin.and_then(|origin| self.current_lineage().session_origin(cluster, origin)) {
            None | Some(SessionOrigin::Here) => {}
            Some(SessionOrigin::Past) => return Ok(Outcome::Restored),
            // This may be a founder that has lost its data, while the other servers have the cluster.
            Some(SessionOrigin::Elsewhere) => {
                return Ok(Outcome::Unavailable(OTHER_ORIGIN.to_owned()));
            }
        }
        Ok(match answer.await? {
            Poll::Ready(answer) => Outcome::Answered { origin: own, answer },
            Poll::Pending => Outcome::Pending,
        })
    }

    async fn run_operation<Q, T>(
        &self,
        operation: Operation<A::Command, Q>,
        ready_by: Instant,
    ) -> Result<Outcome<A::Response, T>, ExecuteError> {
        match operation {
            Operation::Open => {
                let policy = self.parts.session_policy.ok_or(SessionError::Off)?;
                let first_sequence = self.session_tag(ready_by).await? + 1;
                match self.propose_once(policy.encode_open(), ready_by).await? {
                    Reply::Opened(id) => Ok(Outcome::Opened { session: id.0, first_sequence }),
                    _ => Err(SessionError::Unknown.into()),
                }
            }
            Operation::Close { session, first_sequence } => {
                // In another cluster, the same ID may belong to another client's session.
                if self.origin_of(first_sequence, ready_by).await? == SessionOrigin::Here {
                    let close = SessionCommand::Close { session: SessionId(session) };
                    self.propose_once(close.encode(), ready_by).await?;
                }
                Ok(Outcome::Closed)
            }
            Operation::Execute { session, sequence, lowest_unanswered, version, command } => {
                match self.origin_of(sequence, ready_by).await? {
                    SessionOrigin::Here => {}
                    SessionOrigin::Past => return Ok(Outcome::Expired { may_have_applied: false }),
                    // After `Expired`, the client would open a session here. This may be a founder
                    // that has lost its data, while the other servers have the real cluster.
                    SessionOrigin::Elsewhere => {
                        return Ok(Outcome::Unavailable(OTHER_CLUSTER.to_owned()));
                    }
                }
                if A::VERSION.max(1) < version {
                    return Ok(Outcome::Unavailable(format!(
                        "the command requires application version {version}, but this server \
                         supports only version {}; upgrade the servers",
                        A::VERSION
                    )));
                }
                let purpose = Purpose::Serve(SessionId(session), sequence);
                let admitted = self.admit(command, purpose, ready_by);
                let key = QueryKey::of_command(session, sequence);
                let command = self.client().slow_queries.track(key, admitted).await?.into();
                let command =
                    NumberedCommand::new(SessionId(session), sequence, lowest_unanswered, command);
                outcome_of(self.propose_once(command.to_bytes(), ready_by).await?)
            }
            Operation::Probe { session, sequence } => Ok(Outcome::Probed {
                origin: self.session_tag(ready_by).await?,
                is_running: self
                    .client()
                    .slow_queries
                    .contains(QueryKey::of_command(session, sequence)),
            }),
            Operation::Admin(_) => Ok(Outcome::Rejected(NOT_ADMIN.to_owned())),
            Operation::Query { .. } => unreachable!("the caller handles queries"),
        }
    }

    /// Returns the high bits of this cluster's sequence numbers. A new cluster has them once it has
    /// committed an entry.
    async fn session_tag(&self, ready_by: Instant) -> Result<u64, SessionError> {
        let cluster = self.identity().cluster;
        self.with_lineage(ready_by, |lineage| lineage.session_tag(cluster)).await
    }

    /// Proposes a session command without retrying, because a retry would hide the rejection until
    /// the client has abandoned the call.
    async fn propose_once(
        &self,
        content: Bytes,
        ready_by: Instant,
    ) -> Result<Reply<TypedResponse<A::Response>>, ExecuteError> {
        if !self.has_leader_by(ready_by).await {
            return Err(SessionError::Rejected(Rejection::NotLeader { leader: None }).into());
        }
        // Any entry could take the index that a migration needs.
        self.wait_until_admitted(ready_by, Negotiation::check_hold).await?;
        let proposed = timeout(DEFAULT_TIMEOUT, self.propose_session(content)).await;
        Ok(proposed.map_err(|_| SessionError::Unknown)??.response)
    }

    /// Without a leader, the node would hold a request for its whole request timeout. If the node has
    /// stopped, the wait ends and the request reports that.
    async fn has_leader_by(&self, deadline: Instant) -> bool {
        let mut soft_state = self.watch();
        timeout_at(deadline, soft_state.wait_for(|it| it.leader.is_some())).await.is_ok()
    }
}

pub(super) fn failure<R, T>(retry: Retry, error: &dyn fmt::Display) -> Outcome<R, T> {
    match retry {
        Retry::Safe | Retry::Elsewhere => Outcome::Unavailable(error.to_string()),
        Retry::AtRisk => Outcome::Unknown(error.to_string()),
        Retry::No => Outcome::Rejected(error.to_string()),
    }
}

fn outcome_of<R, T>(reply: Reply<TypedResponse<R>>) -> Result<Outcome<R, T>, ExecuteError> {
    match reply {
        Reply::Response(TypedResponse(outcome)) => Ok(match outcome {
            response::Outcome::Returned(response) => Outcome::Applied(response),
            response::Outcome::Aborted(reason) => Outcome::Aborted(reason),
            response::Outcome::Missing => Outcome::ResponseLost,
        }),
        Reply::Refused(SessionRefusal::Expired) => Ok(Outcome::Expired { may_have_applied: false }),
        Reply::Refused(SessionRefusal::Answered) => Ok(Outcome::Expired { may_have_applied: true }),
        Reply::Refused(SessionRefusal::ResponseUnreadable) => Ok(Outcome::ResponseLost),
        Reply::Refused(SessionRefusal::Malformed) | Reply::Opened(_) | Reply::Closed => {
            Err(SessionError::Unknown.into())
        }
    }
}
