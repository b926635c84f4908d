//! Builds clients, and carries their requests over HTTP.

use std::{any::TypeId, fmt, net::IpAddr, sync::Arc};

use axum::{
    BoxError,
    body::Bytes,
    http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header, uri::Scheme},
};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper_util::{
    client::legacy,
    rt::{TokioExecutor, TokioTimer},
};
use kontiki::{
    db::Protocol,
    remote::{Admin, Client, Connection, RequestOf, ResponseOf},
    tls::{Tls, TlsError, TlsOptions},
    with_causes,
};
use serde::{Deserialize, de::IgnoredAny};

use crate::{
    combiner::{Combiner, Delivery},
    connector::Connector,
    frames::CALLS,
    limits::{HEADER_TIMEOUT, REQUEST_BYTES_MAX, too_large},
    operator::NodeClient,
    wire::{self, ADMIN_PATH, CALL_PATH, Failure, JSON},
};

pub(crate) const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// Starts building a client for the servers at `urls`, such as `https://db1.internal:8001`. If the router
/// is nested, append its prefix.
pub fn connect(urls: impl IntoIterator<Item = impl AsRef<str>>) -> ClientBuilder {
    let urls = urls.into_iter().map(|url| url.as_ref().to_owned()).collect();
    ClientBuilder { urls, token: None, tls: None, trusts_network: false }
}

/// The settings of a client. Created by [`connect`].
#[derive(Clone)]
#[must_use]
pub struct ClientBuilder {
    urls: Vec<String>,
    token: Option<String>,
    tls: Option<Tls>,
    trusts_network: bool,
}

/// An invalid setting of a [`ClientBuilder`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// The list of URLs is empty.
    #[error("cannot create a client without a server URL")]
    NoUrls,
    /// A URL is malformed, or has credentials, a query or a fragment.
    #[error("invalid server URL `{0}`; use the form `http[s]://host[:port][/prefix]`")]
    InvalidUrl(String),
    /// TLS is configured, but this URL would not use it.
    #[error("TLS is configured, but `{0}` is a plaintext URL; use `https://`")]
    PlaintextUrl(String),
    /// The token would be sent in plaintext to a host other than `localhost` or a loopback address.
    #[error(
        "cannot send the bearer token to `{0}`, because it would be readable on the network; use \
         `https://`, or call `trust_network`"
    )]
    PlaintextToken(String),
    /// The token cannot be sent in a header.
    #[error("the bearer token is empty or contains a control character")]
    InvalidToken,
    /// The default TLS settings cannot be loaded.
    #[error("cannot load the default TLS settings")]
    Tls(#[source] TlsError),
}

impl ClientBuilder {
    /// Sends the token of [`Access::bearer`](crate::Access::bearer) with each request. Beyond loopback,
    /// that needs `https://` or [`trust_network`](Self::trust_network).
    pub fn bearer(mut self, token: impl AsRef<str>) -> Self {
        self.token = Some(token.as_ref().trim_ascii().to_owned());
        self
    }

    /// Allows sending the token to `http://` URLs other than `localhost` and loopback addresses.
    /// **Anyone on the network path can then read and use it.**
    pub fn trust_network(mut self) -> Self {
        self.trusts_network = true;
        self
    }

    /// Sets the trusted CA and the client certificate. All URLs must then start with `https://`. By
    /// default, such servers are verified against the system's root certificates.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Creates the client, which connects on first use.
    ///
    /// | Server | `P` |
    /// | --- | --- |
    /// | [`router`](crate::router) | The application |
    /// | [`router_with_queries`](crate::router_with_queries) | `Typed<A>` |
    /// | [`admin_router`](crate::admin_router) | [`Admin`] |
    ///
    /// # Errors
    ///
    /// Returns the first invalid setting.
    pub fn build<P: Protocol>(self) -> Result<Client<P, Http>, BuildError> {
        let path = if TypeId::of::<P>() == TypeId::of::<Admin>() { ADMIN_PATH } else { CALL_PATH };
        if self.urls.is_empty() {
            return Err(BuildError::NoUrls);
        }
        let connections = self.urls.iter().map(|url| self.connection(url, path));
        Ok(Client::new(connections.collect::<Result<Vec<_>, _>>()?))
    }

    /// Creates a client for each URL, for the [operator's](crate::operator) requests to that node.
    ///
    /// # Errors
    ///
    /// Returns the first invalid setting.
    pub fn nodes(self) -> Result<Vec<NodeClient>, BuildError> {
        if self.urls.is_empty() {
            return Err(BuildError::NoUrls);
        }
        let node = |url: &String| Ok(NodeClient::new(self.connection(url, ADMIN_PATH)?, url));
        self.urls.iter().map(node).collect()
    }

    fn connection(&self, base: &str, path: &str) -> Result<Http, BuildError> {
        let url = endpoint(base, path).ok_or_else(|| BuildError::InvalidUrl(redact(base)))?;
        let tls = match (url.scheme() == Some(&Scheme::HTTPS), &self.tls) {
            (true, None) => Some(Tls::new(TlsOptions::default()).map_err(BuildError::Tls)?),
            (false, Some(_)) => return Err(BuildError::PlaintextUrl(base.to_owned())),
            (_, tls) => tls.clone(),
        };
        if self.token.is_some() && tls.is_none() && !self.trusts_network && !is_loopback(&url) {
            return Err(BuildError::PlaintextToken(base.to_owned()));
        }
        let pool = legacy::Client::builder(TokioExecutor::new())
            .retry_canceled_requests(false)
            // A request that crosses the server's idle timeout would have an unknown outcome.
            .pool_idle_timeout(HEADER_TIMEOUT / 2)
            .pool_timer(TokioTimer::new())
            .build(Connector::new(tls));
        let authorization = self.token.as_deref().map(authorization).transpose()?;
        Ok(Http { pool, url, authorization, combiner: Arc::default() })
    }
}

fn endpoint(base: &str, path: &str) -> Option<Uri> {
    let url: Uri = format!("{}{path}", base.trim().trim_end_matches('/')).parse().ok()?;
    let authority = url.authority()?;
    // `Uri` accepts an invalid port, and the connector would use the default one instead.
    let is_port_valid = authority.port().is_some() || authority.as_str() == authority.host();
    let is_valid = matches!(url.scheme_str()?, "http" | "https")
        && !authority.host().is_empty()
        && is_port_valid
        && !base.contains(['@', '?', '#']);
    is_valid.then_some(url)
}

/// Other names are not resolved, because they may have another address by the time of a request.
fn is_loopback(url: &Uri) -> bool {
    let host = url.host().unwrap_or_default();
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost") || ip.is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Keeps a password out of error messages.
fn redact(url: &str) -> String {
    url.rsplit_once('@').map_or_else(|| url.to_owned(), |(_, host)| format!("…@{host}"))
}

fn authorization(token: &str) -> Result<HeaderValue, BuildError> {
    let value = HeaderValue::from_bytes(format!("Bearer {token}").as_bytes()).ok();
    let mut value = value.filter(|_| !token.is_empty()).ok_or(BuildError::InvalidToken)?;
    value.set_sensitive(true);
    Ok(value)
}

impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientBuilder").field("urls", &self.urls).finish_non_exhaustive()
    }
}

/// The [`Connection`] of a client to one server. It sends each call once, follows no redirects, and
/// ignores proxy variables.
///
/// Under load, small calls that start at the same time share one request, whose response is streamed. If a
/// server or a proxy refuses or buffers that, each call gets its own request for the next minute.
///
/// It accepts responses of up to 256 MiB. A wrong token, or a request that is too large or cannot
/// be decoded, fails at once with `ClientError::Rejected`.
///
/// A response without Kontiki's JSON body comes from a proxy or another route, so the client moves
/// to the next URL. After a redirect or a status such as 401, 404 or 405, the call has had no effect,
/// and the client fails at once if every URL responds like that. After any other status, such as 502,
/// the call may have been forwarded.
#[derive(Clone, Debug)]
pub struct Http {
    pool: legacy::Client<Connector, Full<Bytes>>,
    url: Uri,
    authorization: Option<HeaderValue>,
    combiner: Arc<Combiner>,
}

/// A call of [`Http`] that has received no response from a server. The client retries it.
#[derive(Debug, thiserror::Error)]
#[error("the request to {url} failed")]
pub struct CallError {
    url: Uri,
    source: BoxError,
}

/// The status with which a proxy or another route has turned a call away.
#[derive(Debug, thiserror::Error)]
#[error("it returned {0} without reaching a Kontiki server; check the URL and any proxy")]
pub(crate) struct Misdirected(StatusCode);

impl<P: Protocol> Connection<P> for Http {
    type Error = CallError;

    fn call(
        &self,
        request: &RequestOf<P>,
    ) -> impl Future<Output = Result<ResponseOf<P>, CallError>> + Send {
        // The future must not borrow the request, because a command need not be `Sync`.
        let body = serde_json::to_vec(request);
        let is_query = request.query().is_some();
        async move {
            let received = match body {
                Ok(body) => self.exchange(body, is_query).await,
                Err(error) => Ok(rejected(format!("cannot encode the request as JSON: {error}"))),
            };
            received
                .and_then(decode::<P>)
                .map_err(|source| CallError { url: self.url.clone(), source })
        }
    }

    fn is_misdirected(&self, error: &CallError) -> bool {
        error.source.is::<Misdirected>()
    }
}

/// The result of a call, unless it has failed with a [`CallError`].
pub(crate) enum Received {
    Message(Bytes),
    Failure(Failure),
}

fn rejected(reason: String) -> Received {
    Received::Failure(Failure::Rejected(reason))
}

impl Http {
    /// Sends a request to any `url` of this server.
    pub(crate) async fn send(
        &self,
        method: Method,
        url: Uri,
        body: Vec<u8>,
    ) -> Result<Response<Incoming>, legacy::Error> {
        self.send_as(JSON, method, url, body).await
    }

    /// Sends the [frames](crate::frames) of several calls.
    pub(crate) async fn send_calls(
        &self,
        body: Vec<u8>,
    ) -> Result<Response<Incoming>, legacy::Error> {
        self.send_as(CALLS, Method::POST, self.url.clone(), body).await
    }

    pub(crate) fn combiner(&self) -> &Combiner {
        &self.combiner
    }

    async fn send_as(
        &self,
        media_type: &'static str,
        method: Method,
        url: Uri,
        body: Vec<u8>,
    ) -> Result<Response<Incoming>, legacy::Error> {
        let mut request = Request::new(body.into());
        *request.method_mut() = method;
        *request.uri_mut() = url;
        request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
        if let Some(value) = &self.authorization {
            request.headers_mut().insert(header::AUTHORIZATION, value.clone());
        }
        self.pool.request(request).await
    }

    async fn exchange(&self, body: Vec<u8>, is_query: bool) -> Result<Received, BoxError> {
        let _in_flight = self.combiner.enter();
        match self.combiner.submit(self, body, is_query).await {
            Delivery::Alone(body) => Box::pin(self.post(body, is_query)).await,
            Delivery::Responded(message) => Ok(Received::Message(message)),
            Delivery::TooLarge => oversized(is_query),
            Delivery::Failed(reason) => Err(reason.into()),
        }
    }

    async fn post(&self, body: Vec<u8>, is_query: bool) -> Result<Received, BoxError> {
        if REQUEST_BYTES_MAX < body.len() {
            return Ok(rejected(too_large(REQUEST_BYTES_MAX)));
        }
        let response = match self.send(Method::POST, self.url.clone(), body).await {
            // Nothing was sent, so the caller can be told that its command was not applied.
            Err(error) if error.is_connect() => {
                let reason = format!("cannot connect to {}: {}", self.url, with_causes(&error));
                return Ok(Received::Failure(Failure::Unavailable(reason)));
            }
            response => response?,
        };
        receive(response, is_query).await
    }
}

pub(crate) async fn receive(
    response: Response<Incoming>,
    is_query: bool,
) -> Result<Received, BoxError> {
    let status = response.status();
    let body = match Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await {
        Err(error) if error.is::<LengthLimitError>() => return oversized(is_query),
        body => body?.to_bytes(),
    };
    if status == StatusCode::OK {
        return Ok(Received::Message(body));
    }
    if let Ok(failure) = serde_json::from_slice(&body) {
        return Ok(Received::Failure(failure));
    }
    // A proxy or another route has responded. Even after a 503, it may have forwarded the call.
    match status.as_u16() {
        300..=407 | 410..=417 | 421 | 431 => Err(Misdirected(status).into()),
        _ => Err(format!("the server returned {status}").into()),
    }
}

/// A command may have been applied, so it is not rejected.
fn oversized(is_query: bool) -> Result<Received, BoxError> {
    let reason = format!("the answer exceeds {RESPONSE_BYTES_MAX} bytes");
    if is_query { Ok(rejected(reason)) } else { Err(reason.into()) }
}

fn decode<P: Protocol>(received: Received) -> Result<ResponseOf<P>, BoxError> {
    let failure = match received {
        Received::Failure(failure) => failure,
        Received::Message(body) => match serde_json::from_slice(&body) {
            Ok(response) => return Ok(response),
            Err(error) => undecodable(&body, error)
                .map_err(|error| format!("the response is not a Kontiki message: {error}"))?,
        },
    };
    Ok(wire::convert(&failure)?)
}

/// If only the application's value cannot be decoded, the outcome is known, and a retry cannot help.
fn undecodable(body: &[u8], error: serde_json::Error) -> serde_json::Result<Failure> {
    #[derive(Deserialize)]
    #[serde(rename_all = "snake_case")]
    enum Envelope {
        Applied(IgnoredAny),
        Answered(IgnoredAny),
    }
    match serde_json::from_slice(body) {
        Ok(Envelope::Applied(_)) => Ok(Failure::ResponseLost),
        Ok(Envelope::Answered(_)) => {
            Ok(Failure::Rejected(format!("cannot decode the answer: {error}")))
        }
        Err(_) => Err(error),
    }
}
