//! Relays the status streams of the other members, for a browser that cannot connect to them.
//!
//! This is not a proxy. The caller chooses neither the target nor the request: the relay sends
//! `GET /page/status` to the advertised client URLs of current members, and passes on only lines
//! that identify the expected member. The request carries the caller's token and no other user
//! identity, because a client certificate never identifies a user over HTTP. Each member therefore
//! authorizes the caller itself.

use std::{collections::BTreeMap, future::poll_fn, io, pin::Pin, sync::Arc, time::Duration};

use http::{
    StatusCode,
    header::{AUTHORIZATION, HOST},
};
use http_body::Body as _;
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use kontiki::with_causes;
use serde_json::{Value, json};
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc},
    task::{AbortHandle, JoinSet},
    time::{self, Instant},
};

use crate::{config::Url, net::member_client::ConnectError, state::service::Service};

/// The maximum number of members that one stream relays.
const MEMBERS_MAX: usize = 16;

/// The maximum number of client URLs that are tried per member.
const URLS_MAX: usize = 4;

/// The size limit for a response head and for each line.
const LINE_BYTES_MAX: usize = 64 << 10;

/// The time limit for connecting and for each line. A member sends a line every two seconds.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The backoff after a member was unreachable.
const SHORT_BACKOFF: Duration = Duration::from_millis(700);

/// The backoff after a failure that probably needs a configuration change.
const LONG_BACKOFF: Duration = Duration::from_secs(5);

/// The relayed members of one status stream. Dropping it closes their connections.
pub(super) struct Relay {
    service: Arc<Service>,
    token: Option<Arc<str>>,
    slot: Option<OwnedSemaphorePermit>,
    targets: BTreeMap<Target, AbortHandle>,
    tasks: JoinSet<()>,
    lines: mpsc::Sender<Value>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    id: u64,
    urls: Vec<String>,
}

impl Relay {
    /// Creates a relay that sends its lines to `lines`. It is idle until [`update`](Self::update).
    pub(super) fn new(
        service: Arc<Service>,
        token: Option<Arc<str>>,
        lines: mpsc::Sender<Value>,
    ) -> Self {
        Self { service, token, slot: None, targets: BTreeMap::new(), tasks: JoinSet::new(), lines }
    }

    /// Starts and stops relaying to match the current membership.
    pub(super) fn update(&mut self) {
        if self.slot.is_none() {
            self.slot = self.service.member_client.reserve();
            if self.slot.is_some() {
                self.tasks.abort_all(); // they report that the relay is busy
                self.targets.clear();
            }
        }
        let me = self.service.registry.me().id;
        let members = self.service.registry.list().into_iter();
        let wanted: Vec<Target> = members
            .filter(|member| member.id != me && !member.client_ur_ls.is_empty())
            .take(MEMBERS_MAX)
            .map(|member| Target { id: member.id, urls: member.client_ur_ls })
            .collect();
        self.targets.retain(|target, task| {
            let is_wanted = wanted.contains(target);
            if !is_wanted {
                task.abort();
            }
            is_wanted
        });
        while self.tasks.try_join_next().is_some() {}
        for target in wanted {
            if self.targets.contains_key(&target) {
                continue;
            }
            let upstream = Upstream {
                service: Arc::clone(&self.service),
                token: self.token.clone(),
                target: target.clone(),
                lines: self.lines.clone(),
            };
            self.targets.insert(target, self.tasks.spawn(upstream.run(self.slot.is_some())));
        }
    }
}

/// Why a member's status cannot be relayed.
#[derive(Debug)]
enum RelayError {
    /// The connection was refused or closed.
    Unreachable(String),
    Timeout,
    /// The member rejected the caller's credentials.
    Unauthorized,
    /// The member may be healthy, but does not provide its status to this one.
    Unavailable(String),
}

impl RelayError {
    fn unavailable(message: &str) -> Self {
        Self::Unavailable(message.to_owned())
    }

    fn to_json(&self) -> Value {
        let (kind, message) = match self {
            Self::Unreachable(message) => ("unreachable", message.as_str()),
            Self::Timeout => ("timeout", "the request timed out"),
            Self::Unauthorized => ("unauthorized", "the member rejected the credentials"),
            Self::Unavailable(message) => ("unavailable", message.as_str()),
        };
        json!({ "kind": kind, "message": message })
    }
}

impl From<ConnectError> for RelayError {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::Unreachable(error) if error.kind() == io::ErrorKind::TimedOut => {
                Self::Timeout
            }
            ConnectError::Unreachable(_) => Self::Unreachable(error.to_string()),
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

/// The status stream of one other member.
struct Upstream {
    service: Arc<Service>,
    token: Option<Arc<str>>,
    target: Target,
    lines: mpsc::Sender<Value>,
}

impl Upstream {
    /// Relays lines and failures, and reconnects, until the task is aborted.
    async fn run(self, has_slot: bool) {
        if !has_slot {
            let busy = "too many web UI sessions are relaying status through this member";
            return self.send("failure", RelayError::unavailable(busy).to_json()).await;
        }
        let mut urls = self.target.urls.clone();
        urls.sort_by_key(|url| !Url::parse(url).is_tls());
        urls.truncate(URLS_MAX);
        loop {
            let mut reported = None;
            for url in &urls {
                let mut has_relayed = false;
                let error = self.follow(url, &mut has_relayed).await;
                if has_relayed {
                    reported = Some(error);
                    break;
                }
                reported = reported.or(Some(error));
            }
            let Some(error) = reported else { return };
            self.send("failure", error.to_json()).await;
            let is_transient = matches!(error, RelayError::Unreachable(_) | RelayError::Timeout);
            time::sleep(if is_transient { SHORT_BACKOFF } else { LONG_BACKOFF }).await;
        }
    }

    async fn send(&self, field: &str, value: Value) {
        let line = json!({ "relayed": format!("{:x}", self.target.id), field: value });
        drop(self.lines.send(line).await); // the task is aborted when the stream ends
    }

    /// Relays the stream at `url` until it fails.
    async fn follow(&self, url: &str, has_relayed: &mut bool) -> RelayError {
        // Dropping the set closes the connection.
        let mut connection = JoinSet::new();
        let mut body = match time::timeout(TIMEOUT, self.request(url, &mut connection)).await {
            Ok(Ok(body)) => body,
            Ok(Err(error)) => return error,
            Err(_) => return RelayError::Timeout,
        };
        let mut buffer = Vec::new();
        loop {
            match next_line(&mut body, &mut buffer).await.and_then(|line| self.check(&line)) {
                Ok(status) => self.send("status", status).await,
                Err(error) => return error,
            }
            *has_relayed = true;
        }
    }

    async fn request(&self, url: &str, tasks: &mut JoinSet<()>) -> Result<Incoming, RelayError> {
        let stream = self.service.member_client.connect(url, self.token.is_some()).await?;
        // With TLS 1.3, a rejected client certificate is only reported after the handshake.
        let failed = |error: hyper::Error| RelayError::Unavailable(with_causes(&error));
        let (mut sender, connection) = http1::Builder::new()
            .max_buf_size(LINE_BYTES_MAX)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(failed)?;
        tasks.spawn(async move { drop(connection.await) }); // errors surface in the response
        let mut request = http::Request::get("/page/status")
            .header(HOST, Url::parse(url).tcp_address().unwrap_or_default());
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, &**token);
        }
        let request = request.body(String::new()).map_err(|_| ConnectError::InvalidUrl)?;
        let response = sender
            .send_request(request)
            .await
            .map_err(|error| if is_disconnect(&error) { closed() } else { failed(error) })?;
        match response.status() {
            StatusCode::OK => Ok(response.into_body()),
            // As in etcd, a missing token is an invalid argument.
            StatusCode::BAD_REQUEST if self.token.is_none() => Err(RelayError::Unauthorized),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Err(RelayError::Unauthorized),
            StatusCode::NOT_FOUND => Err(RelayError::unavailable(
                "the web UI is disabled on this member, or its advertised URL does not serve it",
            )),
            other => Err(RelayError::Unavailable(format!("the member returned HTTP {other}"))),
        }
    }

    /// Parses a line, and checks that the expected member sent it.
    fn check(&self, line: &[u8]) -> Result<Value, RelayError> {
        let status: Value = serde_json::from_slice(line)
            .map_err(|_| RelayError::unavailable("the response is not a status stream"))?;
        if status.get("error").is_some() {
            return Err(closed()); // the next attempt reports the cause
        }
        let ids = [("member", self.target.id), ("cluster", self.service.registry.cluster_id())];
        if ids.iter().any(|(field, id)| status[field] != format!("{id:x}")) {
            return Err(RelayError::unavailable(
                "a different server responds at its client URL; check --advertise-client-urls",
            ));
        }
        Ok(status)
    }
}

fn closed() -> RelayError {
    RelayError::Unreachable("the connection was closed".to_owned())
}

/// Whether the member closed or reset the connection, as it does when its process exits.
fn is_disconnect(error: &hyper::Error) -> bool {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref());
    let is_reset = cause.is_some_and(|cause: &io::Error| {
        matches!(cause.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe)
    });
    is_reset || error.is_incomplete_message()
}

/// Reads one line within the time and size limits. The remaining input stays in `buffer`.
async fn next_line(body: &mut Incoming, buffer: &mut Vec<u8>) -> Result<Vec<u8>, RelayError> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let end = buffer.iter().position(|byte| *byte == b'\n');
        if LINE_BYTES_MAX < end.unwrap_or(buffer.len()) {
            return Err(RelayError::unavailable("the response exceeds the size limit"));
        }
        if let Some(end) = end {
            return Ok(buffer.drain(..=end).collect());
        }
        let frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx));
        let frame = time::timeout_at(deadline, frame).await.map_err(|_| RelayError::Timeout)?;
        let frame = frame.and_then(Result::ok).ok_or_else(closed)?;
        if let Some(data) = frame.data_ref() {
            buffer.extend_from_slice(data);
        }
    }
}
