//! A client that numbers its commands and retries them on any server.

use std::{
    collections::BTreeMap,
    error::Error,
    fmt,
    marker::PhantomData,
    sync::{
        self, Arc, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::Mutex,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

use super::{
    ClientError, Protocol, Request, RequestOf, Response, ResponseOf,
    messages::{Operation, Outcome, OutcomeOf},
};
use crate::{
    api::client_session::{DEFAULT_TIMEOUT, RETRY_BACKOFF, Sequencer, deadline_after},
    machine::sessions::SessionId,
    typed::protocol,
    with_causes,
};

/// The time limit of a command's first call. It doubles whenever a call exceeds it.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay after all servers have failed doubles up to this limit.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Carries the requests of a [`Client`] to one server.
///
/// Use a format that preserves your types, and allow concurrent calls, so that a slow query can
/// stay on its server. Here, `post` stands for your HTTP client:
///
/// ```rust
/// use std::io;
///
/// use kontiki::db::Protocol;
/// use kontiki::remote::{Connection, RequestOf, ResponseOf};
///
/// struct Server(String);
///
/// impl<P: Protocol<Command: Sync>> Connection<P> for Server {
///     type Error = io::Error;
///
///     async fn call(&self, request: &RequestOf<P>) -> io::Result<ResponseOf<P>> {
///         let body = post(&self.0, serde_json::to_vec(request)?).await?;
///         Ok(serde_json::from_slice(&body)?)
///     }
/// }
///
/// async fn post(_url: &str, _body: Vec<u8>) -> io::Result<Vec<u8>> {
///     Err(io::ErrorKind::Unsupported.into())
/// }
/// ```
///
/// The server passes each request to its node:
///
/// ```rust
/// use axum::{Json, extract::State};
/// use kontiki::remote::{Request, Response};
/// use kontiki::{Application, Raft, Typed};
///
/// async fn execute<A: Application>(
///     State(raft): State<Raft<Typed<A>>>,
///     Json(request): Json<Request<A::Command>>,
/// ) -> Json<Response<A::Response>> {
///     Json(raft.serve(request).await)
/// }
/// ```
///
/// Authenticate clients yourself. If they do not trust each other, record the owner of each
/// [`Response::opened_session`](super::Response::opened_session), and check it against
/// [`Request::session`](super::Request::session).
pub trait Connection<A: Protocol>: Send + Sync {
    /// A failure to send the request or to receive the response.
    type Error: Into<Box<dyn Error + Send + Sync>>;

    /// Sends `request` to the server, and returns the result of its
    /// [`Raft::serve`](crate::Raft::serve). The future is dropped if it takes too long.
    ///
    /// Do not retry here. If the session expires between two deliveries of one call, the client
    /// cannot know that the first has applied the command, and executes it again.
    ///
    /// # Errors
    ///
    /// After an error, the client assumes that the request may have arrived, and retries it.
    fn call(
        &self,
        request: &RequestOf<A>,
    ) -> impl Future<Output = Result<ResponseOf<A>, Self::Error>> + Send;

    /// Returns whether `error` proves that the request has reached no server, because something else
    /// has turned it away. An example is a proxy without a route. The default is false.
    ///
    /// The client then tries the next server. If that happens on all of its connections, it fails
    /// without waiting for its timeout.
    fn is_misdirected(&self, error: &Self::Error) -> bool {
        let _ = error;
        false
    }
}

/// Executes the commands of application `A` exactly once, and runs its queries, through connections
/// of type `C`.
///
/// Create one client per process and Raft group, and share it in an [`Arc`]. Its commands may run
/// concurrently. They use one session, which is opened on first use and replaced if it expires.
///
/// A call that gets no response within two seconds moves to the next server, with twice the time
/// limit. A cluster that was recreated is unavailable to a client that has a session of its
/// predecessor, so create a new client.
pub struct Client<A, C> {
    connections: Vec<C>,
    /// Counts failovers. It selects the connection to use.
    current: AtomicUsize,
    session: Mutex<Option<Sequencer>>,
    /// The latest refusal of any server. It explains the timeouts of concurrent commands too.
    refusal: sync::Mutex<Option<Refusal>>,
    timeout: Duration,
    application: PhantomData<fn() -> A>,
}

/// A server's reason for not accepting a request.
struct Refusal {
    at: Instant,
    reason: String,
}

impl<A: Protocol, C: Connection<A>> Client<A, C> {
    /// Creates a client with one connection per server. It uses the first until that fails.
    pub fn new(connections: impl IntoIterator<Item = C>) -> Self {
        Self {
            connections: connections.into_iter().collect(),
            current: AtomicUsize::new(0),
            session: Mutex::default(),
            refusal: sync::Mutex::default(),
            timeout: DEFAULT_TIMEOUT,
            application: PhantomData,
        }
    }

    /// Sets how long each request is retried, and how long a query may run. The default is 30 seconds.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Applies `command` exactly once and returns its response.
    ///
    /// # Errors
    ///
    /// After an error, the command is applied at most once. [`ClientError::retry`] reports whether
    /// it may have been applied.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the command is applied at most once.
    pub async fn execute(&self, mut command: A::Command) -> Result<A::Response, ClientError> {
        let deadline = deadline_after(self.timeout);
        loop {
            let request = self.number(command, deadline).await?;
            match (self.deliver(&request, deadline).await?, request.operation) {
                (
                    Outcome::Expired { may_have_applied: false },
                    Operation::Execute { command: unapplied, .. },
                ) => command = unapplied,
                (outcome, _) => return response_of(outcome),
            }
        }
    }

    /// Assigns a sequence number to `command` without sending it. Persist the result to retry it with
    /// [`execute_prepared`](Self::execute_prepared) after this process has crashed.
    ///
    /// Keep the request until you have its response. Once it is dropped, the next command of this
    /// client releases the cached response.
    ///
    /// # Errors
    ///
    /// Fails if the command is invalid, or no session can be opened. It is never applied.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn prepare(&self, command: A::Command) -> Result<RequestOf<A>, ClientError> {
        self.number(command, deadline_after(self.timeout)).await
    }

    /// Applies a [prepared](Self::prepare) command, or returns its original response if it was
    /// already applied. It can be called any number of times, on any client of the same group.
    ///
    /// # Errors
    ///
    /// The error describes only this call. An earlier one may have applied the command.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the command is applied at most once and can be retried.
    pub async fn execute_prepared(
        &self,
        request: &RequestOf<A>,
    ) -> Result<A::Response, ClientError> {
        response_of(self.deliver(request, deadline_after(self.timeout)).await?)
    }

    /// Closes the session and discards its cached responses. Without this, the session remains until
    /// it is evicted.
    ///
    /// # Errors
    ///
    /// Fails if no server responds before the timeout.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the session may or may not be closed.
    pub async fn close(self) -> Result<(), ClientError> {
        let deadline = deadline_after(self.timeout);
        let Some(session) = self.session.lock().await.take() else { return Ok(()) };
        let close =
            Request::new(Operation::Close { session: session.id.0, first_sequence: session.first });
        self.deliver(&close, deadline).await.map(drop)
    }

    async fn number(
        &self,
        command: A::Command,
        deadline: Instant,
    ) -> Result<RequestOf<A>, ClientError> {
        let version = protocol::encode::<A>(&command)
            .map(|(_, version)| version)
            .map_err(|error| ClientError::Rejected(error.to_string()))?;
        let sequencer = self.session(deadline).await?;
        let (guard, lowest_unanswered) = sequencer.begin();
        let (session, sequence) = (sequencer.id.0, guard.sequence);
        let operation =
            Operation::Execute { session, sequence, lowest_unanswered, version, command };
        Ok(Request { operation, _guard: Some(Arc::new(guard)) })
    }

    /// Returns the session. Concurrent callers share a new one.
    async fn session(&self, deadline: Instant) -> Result<Sequencer, ClientError> {
        let started = Instant::now();
        let timed_out = || self.with_refusal("timed out opening a session".to_owned(), started);
        let unavailable = |_| ClientError::Unavailable(timed_out());
        let mut slot = timeout_at(deadline, self.session.lock()).await.map_err(unavailable)?;
        if let Some(session) = &*slot {
            return Ok(session.clone());
        }
        match self.call_until(&Request::new(Operation::Open), deadline).await {
            Ok(Outcome::Opened { session, first_sequence }) => {
                Ok(slot.insert(Sequencer::new(SessionId(session), first_sequence)).clone())
            }
            Ok(_) => Err(ClientError::Unavailable(UNEXPECTED.to_owned())),
            Err(ClientError::Unknown(why) | ClientError::Unavailable(why)) => {
                Err(ClientError::Unavailable(self.with_refusal(why, started)))
            }
            Err(error) => Err(error),
        }
    }

    /// Sends a request, and discards the session if it has expired.
    async fn deliver(
        &self,
        request: &RequestOf<A>,
        deadline: Instant,
    ) -> Result<OutcomeOf<A>, ClientError> {
        let outcome = self.call_until(request, deadline).await?;
        if matches!(outcome, Outcome::Expired { .. })
            && let Ok(mut slot) = timeout_at(deadline, self.session.lock()).await
        {
            slot.take_if(|session| Some(session.id) == request.session());
        }
        Ok(outcome)
    }

    /// Sends a request that belongs to no session.
    pub(super) async fn call(&self, request: &RequestOf<A>) -> Result<OutcomeOf<A>, ClientError> {
        self.call_until(request, deadline_after(self.timeout)).await
    }

    /// Calls one server after another, until one returns a final outcome.
    async fn call_until(
        &self,
        request: &RequestOf<A>,
        deadline: Instant,
    ) -> Result<OutcomeOf<A>, ClientError> {
        let started = Instant::now();
        let count = self.connections.len();
        let (mut call_timeout, mut backoff) = (CALL_TIMEOUT, RETRY_BACKOFF);
        let (mut is_certain, mut failures) = (true, 0);
        let mut why =
            if count == 0 { "the client has no connections" } else { "timed out" }.to_owned();
        // The errors of the connections whose latest call was misdirected.
        let mut misdirected = BTreeMap::new();
        let mut slowest = Duration::ZERO;
        let mut time_needed = Duration::ZERO;
        while 0 < count && Instant::now() + time_needed < deadline {
            let called_at = Instant::now();
            let current = self.current.load(Ordering::Relaxed);
            let index = current % count;
            let is_running = AtomicBool::new(false);
            let call = call_server(&self.connections[index], request, call_timeout, &is_running);
            misdirected.remove(&index);
            let outcome = match timeout_at(deadline, call).await {
                Ok(Call::Completed(outcome)) => outcome,
                Ok(Call::Misdirected(text)) => {
                    misdirected.insert(index, text.clone());
                    if misdirected.len() < count {
                        Outcome::Unavailable(text)
                    } else {
                        let errors: Vec<_> = misdirected.values().map(String::as_str).collect();
                        Outcome::Rejected(errors.join("; "))
                    }
                }
                Err(_) if request.operation.is_read() && is_running.load(Ordering::Relaxed) => {
                    return Err(ClientError::QueryTimeout(self.timeout));
                }
                Ok(Call::Unresponsive) | Err(_) => {
                    call_timeout = call_timeout.saturating_mul(2);
                    Outcome::Unknown("the server did not respond in time".to_owned())
                }
            };
            match outcome {
                _ if request.is_probe() && outcome.answers_probe() => return Ok(outcome),
                Outcome::Unavailable(text) => {
                    *self.refusal() = Some(Refusal { at: Instant::now(), reason: text.clone() });
                    why = text;
                }
                Outcome::Unknown(text) if request.operation.is_read() => why = text,
                Outcome::Unknown(text) => (why, is_certain) = (text, false),
                Outcome::Rejected(text) if is_certain => return Err(ClientError::Rejected(text)),
                Outcome::Rejected(text) => return Err(ClientError::Unknown(text)),
                Outcome::Expired { may_have_applied } => {
                    return Ok(Outcome::Expired {
                        may_have_applied: may_have_applied || !is_certain,
                    });
                }
                Outcome::Aborted(reason) => return Err(ClientError::Aborted(reason)),
                outcome => return Ok(outcome),
            }
            slowest = slowest.max(called_at.elapsed());
            // Concurrent commands that fail on the same server advance only once.
            self.current.fetch_max(current + 1, Ordering::Relaxed);
            failures += 1;
            // A call that the deadline interrupts would turn a certain failure into an unknown
            // outcome. A server that has not been tried yet is worth that risk.
            let expects_refusal = is_certain && count <= failures;
            time_needed = if expects_refusal { slowest * 5 / 4 } else { Duration::ZERO };
            if failures % count == 0 {
                drop(timeout_at(deadline, sleep(backoff)).await);
                backoff = BACKOFF_MAX.min(backoff * 2);
            }
        }
        let why = self.with_refusal(why, started);
        Err(if is_certain { ClientError::Unavailable(why) } else { ClientError::Unknown(why) })
    }

    fn refusal(&self) -> sync::MutexGuard<'_, Option<Refusal>> {
        self.refusal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the latest refusal after `since` to a failure, which often comes from a server that is
    /// down and says nothing about the cluster.
    fn with_refusal(&self, failure: String, since: Instant) -> String {
        match &*self.refusal() {
            Some(Refusal { at, reason }) if since <= *at && !failure.contains(reason) => {
                format!("{failure}; last refusal: {reason}")
            }
            _ => failure,
        }
    }
}

/// How a call to one server has ended.
enum Call<O> {
    Completed(O),
    /// See [`Connection::is_misdirected`].
    Misdirected(String),
    Unresponsive,
}

/// Gives the server `limit` to respond. A request gets more time for as long as its server is running it,
/// because another server would need just as long. `is_running` holds the result of the latest probe,
/// for a caller that stops waiting.
async fn call_server<A: Protocol, C: Connection<A>>(
    connection: &C,
    request: &RequestOf<A>,
    limit: Duration,
    is_running: &AtomicBool,
) -> Call<OutcomeOf<A>> {
    let is_alive = async {
        sleep(limit * 3 / 4).await;
        let mut expires_at = Instant::now() + limit / 4;
        while let Some(probe) = request.probe() {
            let confirm = async {
                matches!(
                    connection.call(&probe).await,
                    Ok(Response(Outcome::Probed { is_running: true, .. }))
                )
            };
            let is_confirmed = timeout(limit, confirm).await == Ok(true);
            is_running.store(is_confirmed, Ordering::Relaxed);
            if !is_confirmed {
                break;
            }
            sleep(limit / 2).await;
            expires_at = Instant::now() + limit; // time to receive the answer
        }
        sleep_until(expires_at).await;
    };
    let call = async {
        match connection.call(request).await {
            Ok(Response(outcome)) => Call::Completed(outcome),
            Err(error) if connection.is_misdirected(&error) => {
                Call::Misdirected(with_causes(&*error.into()))
            }
            Err(error) => Call::Completed(Outcome::Unknown(with_causes(&*error.into()))),
        }
    };
    tokio::select! {
        biased;
        ended = call => ended,
        () = is_alive => Call::Unresponsive,
    }
}

pub(super) const UNEXPECTED: &str = "the server's response does not match the request";

fn response_of<R, A>(outcome: Outcome<R, A>) -> Result<R, ClientError> {
    match outcome {
        Outcome::Applied(response) => Ok(response),
        Outcome::Expired { .. } => Err(ClientError::Expired),
        Outcome::ResponseLost => Err(ClientError::Response),
        _ => Err(ClientError::Unknown(UNEXPECTED.to_owned())),
    }
}

impl<A, C> fmt::Debug for Client<A, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
