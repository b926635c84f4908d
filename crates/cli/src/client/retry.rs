//! Which errors a retry may resolve, and the loop that retries idempotent requests.

use std::{error::Error as _, time::Duration};

use kontiki_server::status::Refusal;
use tokio::time::{self, Instant};
use tonic::{Code, Status};

use super::{ClientArgs, Connection, is_denial};

/// The backoff before the next endpoint is tried.
pub(crate) const RETRY_BACKOFF: Duration = Duration::from_millis(300);

/// Texts of transient errors that arrive as `UNKNOWN` or `INTERNAL`. etcd's lock and election
/// services report every cause that way.
const UNAVAILABLE_TEXTS: &[&str] = &[
    Refusal::NoLeader.message(),
    Refusal::LeaderChanged.message(),
    Refusal::Stopped.message(),
    Refusal::TimedOut.message(),
    "raft proposal dropped",
    "context canceled",
    "context deadline exceeded",
    // A waiter has lost its key or its watch. A retry joins the queue again.
    "mutex: session is expired",
    "lost watcher",
    // The response was truncated.
    "Unexpected EOF decoding stream",
    "missing grpc-status trailer",
    "Missing response message",
];

/// Why a request may succeed if it is sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transient {
    /// The connection, the server or its quorum has failed. The outcome of a write is unknown.
    Unavailable,
    /// The server is overloaded.
    Busy,
    /// The token has expired or was invalidated, so a retry needs a new login.
    StaleToken,
}

/// Returns `None` for an error that a retry would only repeat.
pub(crate) fn classify(status: &Status) -> Option<Transient> {
    let text = status.message();
    let is = |refusal: Refusal| text.ends_with(refusal.message());
    // The code is no help here, because the cancel reason of a watch has none.
    if is(Refusal::InvalidAuthToken) || is(Refusal::AuthRevisionIsOld) {
        return Some(Transient::StaleToken);
    }
    match status.code() {
        Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded => {
            Some(Transient::Unavailable)
        }
        Code::Internal | Code::Unknown | Code::ResourceExhausted => {
            // Only an error of the transport has a source.
            if status.source().is_some()
                || UNAVAILABLE_TEXTS.iter().any(|known| text.contains(known))
            {
                Some(Transient::Unavailable)
            } else {
                is(Refusal::TooManyRequests).then_some(Transient::Busy)
            }
        }
        _ => None,
    }
}

/// Whether a retry may succeed: later, on another server or after a new login.
pub(crate) fn is_transient(status: &Status) -> bool {
    classify(status).is_some()
}

/// Provides the connection for each attempt of a request.
pub(crate) trait Failover {
    fn connection(&mut self) -> Connection;

    /// Backs off after the transient error `status`, and prepares the next attempt. Fails if no
    /// attempt can succeed.
    async fn fail_over(&mut self, status: &Status) -> Result<(), Status>;
}

/// Repeats an idempotent request until it succeeds or fails permanently. Once `deadline` has passed,
/// the last error is returned. `send` must limit the time of each attempt itself.
pub(crate) async fn retry<T>(
    servers: &mut impl Failover,
    deadline: Option<Instant>,
    mut send: impl AsyncFnMut(Connection) -> Result<T, Status>,
) -> Result<T, Status> {
    loop {
        match send(servers.connection()).await {
            Err(status) if is_transient(&status) => fail_over(servers, deadline, status).await?,
            response => return response,
        }
    }
}

/// One step of [`retry`], for a caller that has more to do between attempts.
pub(crate) async fn fail_over(
    servers: &mut impl Failover,
    deadline: Option<Instant>,
    status: Status,
) -> Result<(), Status> {
    let Some(deadline) = deadline else { return servers.fail_over(&status).await };
    let prepared = time::timeout_at(deadline, servers.fail_over(&status)).await;
    prepared.unwrap_or(Err(status))
}

/// Fails over between the `--endpoints` of a command, and logs in on each new connection.
pub(crate) struct Endpoints<'a> {
    client: &'a ClientArgs,
    server: Connection,
    attempts: usize,
}

impl<'a> Endpoints<'a> {
    /// The first attempt uses `server`.
    pub(crate) fn new(client: &'a ClientArgs, server: Connection) -> Self {
        Self { client, server, attempts: 0 }
    }
}

impl Failover for Endpoints<'_> {
    fn connection(&mut self) -> Connection {
        self.server.clone()
    }

    async fn fail_over(&mut self, status: &Status) -> Result<(), Status> {
        if classify(status) == Some(Transient::StaleToken) && !self.client.login.can_log_in() {
            return Err(status.clone());
        }
        loop {
            time::sleep(RETRY_BACKOFF).await;
            self.attempts += 1;
            match self.client.connect_at(self.attempts).await {
                Ok(server) => {
                    self.server = server;
                    return Ok(());
                }
                // The password has changed, or the user was deleted.
                Err(failure) if is_denial(&failure) => {
                    return Err(Status::unauthenticated(failure.to_string()));
                }
                Err(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, io};

    use tonic::transport::Endpoint;

    use super::{Transient::*, *};

    #[test]
    fn errors_are_classified_by_their_cause() {
        let canceled_watch =
            "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
        let table = [
            (Status::unavailable("etcdserver: no leader"), Some(Unavailable)),
            (Status::deadline_exceeded("etcdserver: context deadline exceeded"), Some(Unavailable)),
            (Status::from_error(io::Error::other("reset").into()), Some(Unavailable)),
            (Status::unknown("etcdserver: leader changed"), Some(Unavailable)),
            (Status::unknown("mutex: session is expired"), Some(Unavailable)),
            (Status::resource_exhausted("etcdserver: too many requests"), Some(Busy)),
            (Status::unauthenticated("etcdserver: invalid auth token"), Some(StaleToken)),
            (
                Status::invalid_argument("etcdserver: revision of auth store is old"),
                Some(StaleToken),
            ),
            (Status::failed_precondition(canceled_watch), Some(StaleToken)),
            (Status::resource_exhausted("etcdserver: mvcc: database space exceeded"), None),
            (Status::unknown("etcdserver: requested lease not found"), None),
            (Status::permission_denied("etcdserver: permission denied"), None),
        ];
        for (status, cause) in table {
            assert_eq!(classify(&status), cause, "{status}");
        }
    }

    /// Fails over this many times, and then finds no server.
    struct Spares(usize);

    impl Failover for Spares {
        fn connection(&mut self) -> Connection {
            // No request is sent, so it never connects.
            Connection::new(Endpoint::from_static("http://unused.invalid").connect_lazy())
        }

        async fn fail_over(&mut self, _: &Status) -> Result<(), Status> {
            let Some(left) = self.0.checked_sub(1) else { return pending().await };
            self.0 = left;
            Ok(())
        }
    }

    #[tokio::test]
    async fn retries_end_with_a_response_a_permanent_error_or_the_deadline() {
        let table = [
            ([Err(Code::Unavailable), Ok(()), Err(Code::NotFound)], Ok(())),
            ([Err(Code::Unavailable), Err(Code::NotFound), Ok(())], Err(Code::NotFound)),
            ([Err(Code::Unavailable), Err(Code::Cancelled), Ok(())], Err(Code::Cancelled)),
        ];
        for (responses, expected) in table {
            let mut responses = responses.into_iter();
            let send = async |_| responses.next().unwrap().map_err(|code| Status::new(code, ""));
            let outcome = retry(&mut Spares(1), Some(Instant::now()), send).await;
            assert_eq!(outcome.map_err(|status| status.code()), expected);
        }
    }
}
