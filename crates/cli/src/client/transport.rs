//! Connection handling: endpoint selection, timeouts and error descriptions.

use std::{
    error::Error as _,
    io::{self, Write as _},
    time::Duration,
};

use clap::{ArgAction, Args};
use http::{Uri, uri::Authority};
use kontiki_server::{Url, proto::etcdserverpb as pb, status::Refusal};
use tokio::{
    net::TcpStream,
    time::{self, Instant},
};
use tonic::{Status, transport::Endpoint};

use super::{ClientArgs, Connection, TlsArgs, is_bad_password, retry::RETRY_BACKOFF, tls::Route};
use crate::{duration, failure::Failure, program::Program};

/// Connection tuning, with etcdctl's flag names.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct TransportArgs {
    /// Interval between keepalive pings; at least 6s, because etcd rejects more frequent pings
    #[arg(long, global = true, value_name = "TIME", value_parser = duration::parse)]
    keepalive_time: Option<Duration>,

    /// Time to wait for a keepalive response (default: 3s)
    #[arg(long, global = true, value_name = "TIME", value_parser = duration::parse)]
    keepalive_timeout: Option<Duration>,

    /// Maximum size of a request (default: unlimited)
    #[arg(long, global = true, value_name = "BYTES")]
    max_request_bytes: Option<usize>,

    /// Maximum size of a response (default: 1 GiB)
    #[arg(long, global = true, value_name = "BYTES")]
    max_recv_bytes: Option<usize>,

    /// Set to false to use TLS for endpoints without a scheme
    #[arg(long, global = true, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    insecure_transport: Option<bool>,

    /// Log each connection attempt to stderr
    #[arg(long, global = true)]
    debug: bool,

    #[arg(long, short, global = true, hide = true)]
    discovery_srv: Option<String>,

    #[arg(long, global = true, hide = true)]
    discovery_srv_name: Option<String>,

    #[arg(long, global = true, hide = true)]
    insecure_discovery: bool,
}

impl TransportArgs {
    /// Adds `https` to an endpoint without a scheme, if that is requested.
    fn secured(&self, endpoint: &str) -> String {
        let is_secured =
            self.insecure_transport == Some(false) && Url::parse(endpoint).scheme().is_none();
        if is_secured { format!("https://{endpoint}") } else { endpoint.to_owned() }
    }
}

/// Why no endpoint could be used.
enum ConnectError {
    /// No connection was established.
    Unreachable(Failure),
    /// A flag is invalid, or a server accepted the connection but failed a request.
    Rejected(Failure),
}

impl ClientArgs {
    /// Connects to the first reachable endpoint. etcdctl retries until the command timeout, so that
    /// a script can use a server that it has just started.
    pub(crate) async fn connect(&self) -> Result<Connection, Failure> {
        if Program::current() != Program::Etcdctl {
            return self.connect_at(0).await;
        }
        let began = Instant::now();
        loop {
            match self.try_endpoints(0).await {
                Ok(server) => return Ok(server),
                Err(ConnectError::Rejected(failure)) => return Err(failure),
                Err(ConnectError::Unreachable(failure)) => {
                    let left = self.command_timeout.saturating_sub(began.elapsed());
                    if left.is_zero() {
                        return Err(Failure::new(format!("{DEADLINE_EXCEEDED}{failure}")));
                    }
                    time::sleep(RETRY_BACKOFF.min(left)).await;
                }
            }
        }
    }

    /// Tries each endpoint once. Each attempt starts at the next endpoint.
    pub(crate) async fn connect_at(&self, attempt: usize) -> Result<Connection, Failure> {
        let connected = self.try_endpoints(attempt).await;
        connected.map_err(|(ConnectError::Rejected(it) | ConnectError::Unreachable(it))| it)
    }

    async fn try_endpoints(&self, attempt: usize) -> Result<Connection, ConnectError> {
        let (mut reasons, mut was_reached) = (Vec::new(), false);
        let count = self.endpoints.len();
        for endpoint in self.endpoints.iter().cycle().skip(attempt % count.max(1)).take(count) {
            let connected = async {
                let server = self.open(endpoint).await?;
                was_reached = true;
                self.probe(endpoint, self.log_in(server).await?).await
            };
            match connected.await {
                Ok(server) => return Ok(server),
                Err(failure) if failure.is_usage() || is_bad_password(&failure) => {
                    return Err(ConnectError::Rejected(failure));
                }
                Err(failure) => reasons.push(failure.to_string()),
            }
        }
        let failure = Failure::new(reasons.join("\n       "));
        Err(if was_reached {
            ConnectError::Rejected(failure)
        } else {
            ConnectError::Unreachable(failure)
        })
    }

    /// With several endpoints, checks that a server responds, because a hung server still accepts
    /// connections. Also skips a witness.
    async fn probe(&self, endpoint: &str, mut server: Connection) -> Result<Connection, Failure> {
        if 1 < self.endpoints.len() {
            let is_witness = async {
                let status = server.status(pb::StatusRequest {}).await;
                // Only a server without a store reports no size.
                status.is_ok_and(|status| status.db_size == 0) && server.is_witness().await
            };
            let problem = match time::timeout(self.dial_timeout, Box::pin(is_witness)).await {
                Ok(false) => return Ok(server),
                Ok(true) => "is a witness and stores no data".to_owned(),
                Err(_) => format!("did not respond within {:?}", self.dial_timeout),
            };
            return Err(Failure::new(format!("{endpoint} {problem}")));
        }
        Ok(server)
    }

    /// Connects to one server and logs in if a user is given.
    pub(crate) async fn dial(&self, endpoint: &str) -> Result<Connection, Failure> {
        self.log_in(self.open(endpoint).await?).await
    }

    async fn log_in(&self, mut server: Connection) -> Result<Connection, Failure> {
        // The command's own request has not been sent yet, so nothing may have been applied.
        self.read_with_timeout(self.login.log_in(&mut server)?).await?;
        Ok(server)
    }

    async fn open(&self, endpoint: &str) -> Result<Connection, Failure> {
        let transport = &self.transport;
        if transport.discovery_srv.as_ref().is_some_and(|domain| !domain.is_empty()) {
            return Err(Failure::usage("--discovery-srv is not supported; pass --endpoints"));
        }
        let endpoint = transport.secured(endpoint);
        let connected = connect_with(&endpoint, self.dial_timeout, &self.tls, transport).await;
        if transport.debug {
            let outcome =
                connected.as_ref().map_or_else(Failure::to_string, |_| "connected".into());
            drop(writeln!(io::stderr(), "debug: {endpoint}: {outcome}"));
        }
        Ok(connected?.with_limits(transport.max_request_bytes, transport.max_recv_bytes))
    }

    /// Waits for `call`, up to the command timeout.
    pub(crate) async fn with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Failure> {
        self.answered(
            call,
            &format!(
                "the request may have been applied, or may still be applied later; {CHECK_LEADER}"
            ),
        )
        .await
    }

    /// Like [`with_timeout`](Self::with_timeout), for a read-only request.
    pub(crate) async fn read_with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Failure> {
        self.answered(call, CHECK_LEADER).await
    }

    /// Like [`read_with_timeout`](Self::read_with_timeout), for a request that needs no leader.
    pub(crate) async fn ask_with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Failure> {
        self.answered(call, "the member does not respond; check its process, disk and log").await
    }

    async fn answered<T>(
        &self,
        call: impl Future<Output = Result<T, Status>>,
        advice: &str,
    ) -> Result<T, Failure> {
        let prefix = if Program::current() == Program::Etcdctl { DEADLINE_EXCEEDED } else { "" };
        match time::timeout(self.command_timeout, call).await {
            Ok(answer) => answer.map_err(|error| Failure::new(describe(&error))),
            Err(_) => Err(Failure::new(format!(
                "{prefix}request timed out after {:?} (--command-timeout); {advice}",
                self.command_timeout
            ))),
        }
    }
}

const CHECK_LEADER: &str = "run `kontiki status --cluster` to check for a leader";

/// How etcdctl's timeout errors start. Scripts match this text.
const DEADLINE_EXCEEDED: &str = "context deadline exceeded: ";

/// The HTTP/2 ping interval. etcd closes connections that ping more often than every 5 s.
const KEEP_ALIVE: Duration = Duration::from_secs(6);

/// A connection is closed if a ping is not acknowledged within this time.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The port of a bare host name. A URL without a port uses the default of its scheme.
const DEFAULT_PORT: u16 = 2379;

/// Whether a member has rejected the credentials. The state of the quorum is then unknown.
pub(crate) fn is_denial(failure: &Failure) -> bool {
    let text = failure.to_string();
    [Refusal::AuthFailed, Refusal::UserEmpty, Refusal::PermissionDenied]
        .iter()
        .any(|refusal| text.contains(refusal.message()))
}

/// Parses an endpoint, given as `host:port` or as a URL.
pub(super) fn locate(endpoint: &str, tls: &TlsArgs) -> Result<Uri, Failure> {
    let url = Url::parse(endpoint);
    let address = url.authority();
    let scheme = match url.scheme() {
        None if tls.is_given() => "https",
        None => "http",
        Some(scheme @ ("http" | "https")) => scheme,
        Some(scheme) => {
            return Err(Failure::usage(format!(
                "--endpoints {endpoint}: `{scheme}` is not supported; use http, https, unix or unixs"
            )));
        }
    };
    let bad = |error: &dyn std::fmt::Display| {
        Failure::usage(format!("--endpoints {endpoint}: expected HOST:PORT ({error})"))
    };
    let parse = |text: String| text.parse::<Uri>().map_err(|error| bad(&error));
    // As in Go, a port without a host means this machine.
    let host = if address.starts_with(':') { "localhost" } else { "" };
    let uri = parse(format!("{scheme}://{host}{address}"))?;
    let authority = uri.authority().map_or("", Authority::as_str);
    match uri.port() {
        None if uri.host() != Some(authority) => Err(bad(&"invalid port")),
        None if url.scheme().is_none() => parse(format!("{scheme}://{authority}:{DEFAULT_PORT}")),
        _ => Ok(uri),
    }
}

/// Connects to one server.
pub(crate) async fn connect(
    endpoint: &str,
    dial_timeout: Duration,
    tls: &TlsArgs,
) -> Result<Connection, Failure> {
    connect_with(endpoint, dial_timeout, tls, &TransportArgs::default()).await
}

/// Like [`connect`], over an open socket. The connection never reconnects, so all its requests reach
/// the same process.
pub(crate) async fn connect_over(
    socket: TcpStream,
    endpoint: &str,
    dial_timeout: Duration,
    tls: &TlsArgs,
) -> Result<Connection, Failure> {
    let target = Target { endpoint, uri: locate(endpoint, tls)?, route: Route::Once(Some(socket)) };
    open_channel(target, dial_timeout, tls, &TransportArgs::default()).await
}

/// A server, and how to reach it.
struct Target<'a> {
    /// As the user has written it.
    endpoint: &'a str,
    uri: Uri,
    route: Route,
}

async fn connect_with(
    endpoint: &str,
    dial_timeout: Duration,
    tls: &TlsArgs,
    transport: &TransportArgs,
) -> Result<Connection, Failure> {
    let url = Url::parse(endpoint);
    let origin = if url.is_tls() { "https://localhost" } else { "http://localhost" };
    let (uri, route) = match url.socket_path() {
        Some(path) => (Uri::from_static(origin), Route::Unix(path.into())),
        None => (locate(endpoint, tls)?, Route::Host),
    };
    open_channel(Target { endpoint, uri, route }, dial_timeout, tls, transport).await
}

async fn open_channel(
    Target { endpoint, uri, route }: Target<'_>,
    dial_timeout: Duration,
    tls: &TlsArgs,
    transport: &TransportArgs,
) -> Result<Connection, Failure> {
    let timeout = transport.keepalive_timeout.filter(|timeout| !timeout.is_zero());
    let patient = |endpoint: Endpoint| {
        endpoint
            .connect_timeout(dial_timeout)
            // Late responses to requests that timed out count as errors. They must not close the
            // connection, which other requests and watches share.
            .http2_max_local_error_reset_streams(None)
            .http2_keep_alive_interval(transport.keepalive_time.unwrap_or_default().max(KEEP_ALIVE))
            .keep_alive_timeout(timeout.unwrap_or(KEEP_ALIVE_TIMEOUT))
    };
    let failed =
        |why: String| Failure::new(format!("cannot reach {endpoint}: {}", with_advice(why)));
    let uses_tls = uri.scheme_str() == Some("https");
    if !uses_tls && matches!(route, Route::Host) {
        let channel = patient(uri.into()).connect().await;
        return Ok(Connection::new(channel.map_err(|error| failed(root_cause(&error)))?));
    }
    // The connector performs the TLS handshake, so tonic must treat the URL as plaintext.
    let plain = uri.to_string().replacen("https", "http", 1);
    let plain = plain.parse::<Uri>().map_err(Failure::usage)?;
    let (connector, answered) = tls.connector(uses_tls, route)?;
    let channel = patient(plain.into()).origin(uri).connect_with_connector(connector).await;
    // A silent server is reported by the request that times out.
    if let Ok(Ok(Err(why))) = time::timeout(dial_timeout, answered).await {
        return Err(failed(why));
    }
    Ok(Connection::new(channel.map_err(|error| failed(root_cause(&error)))?))
}

/// Describes a server or transport error.
pub(crate) fn describe(status: &Status) -> String {
    if status.source().is_some() {
        format!("{}: {}", status.message(), with_advice(root_cause(status)))
    } else if status.message().ends_with("user name is empty") {
        format!("{}: authentication is required; pass --user NAME", status.message())
    } else if status.message() == Refusal::NotForLearners.message()
        && Program::current() != Program::Etcdctl
    {
        format!("{}: the server is a learner or a witness; use another endpoint", status.message())
    } else {
        status.message().to_owned()
    }
}

/// The innermost error: `connection refused` says more than `transport error`.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

/// Appends advice to certificate errors.
fn with_advice(description: String) -> String {
    let advice = if description.contains("requires a client certificate") {
        "; pass --cert and --key"
    } else if description.contains("rejected our certificate") {
        "; pass a different certificate with --cert and --key"
    } else if description.contains("not signed by a CA in the system trust store") {
        "; specify the CA with --cacert"
    } else {
        ""
    };
    description + advice
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
        sync::mpsc,
    };

    use super::*;

    /// Serves one HTTP/2 connection. It reports each request, and responds once it is canceled.
    async fn respond_late(listener: TcpListener, requests: mpsc::Sender<()>) -> io::Result<()> {
        const HEADERS: u8 = 1;
        const RST_STREAM: u8 = 3;
        const EMPTY_SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        const END_STREAM_AND_HEADERS: u8 = 5;
        const STATUS_200: u8 = 0x88;
        const CANCEL: [u8; 4] = [0, 0, 0, 8];

        let (mut socket, _) = listener.accept().await?;
        socket.read_exact(&mut [0; 24]).await?; // the preface
        socket.write_all(&EMPTY_SETTINGS).await?;
        loop {
            let [length @ .., kind] = socket.read_u32().await?.to_be_bytes();
            let (_flags, stream) = (socket.read_u8().await?, socket.read_u32().await?);
            let mut payload = vec![0; usize::from(u16::from_be_bytes([length[1], length[2]]))];
            socket.read_exact(&mut payload).await?;
            if kind == HEADERS {
                requests.send(()).await.map_err(io::Error::other)?;
            } else if kind == RST_STREAM && payload == CANCEL {
                let start = [0, 0, 1, HEADERS, END_STREAM_AND_HEADERS];
                let frame = [&start[..], &stream.to_be_bytes(), &[STATUS_200]].concat();
                socket.write_all(&frame).await?;
            }
        }
    }

    /// By default, `h2` closes a connection after 1,024 late responses.
    #[tokio::test]
    async fn late_responses_to_canceled_requests_do_not_close_the_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let (sender, mut requests) = mpsc::channel(1);
        tokio::spawn(respond_late(listener, sender));
        let (timeout, tls) = (Duration::from_secs(60), TlsArgs::default());
        let mut connection = connect(&endpoint, timeout, &tls).await.unwrap();
        for count in 0..3000 {
            let has_arrived = tokio::select! {
                _ = connection.status(pb::StatusRequest::default()) => false,
                request = requests.recv() => request.is_some(),
            };
            assert!(has_arrived, "the connection was closed after {count} requests");
        }
    }
}
