//! Checks the host that an HTTP request names.
//!
//! With DNS rebinding, a website points its own name at this server. Its pages then count as
//! same-origin, so only the name in the request gives them away.

use std::net::IpAddr;

use http::{
    Method, StatusCode,
    header::{HOST, ORIGIN, USER_AGENT},
};

use super::{gateway, page, text};
use crate::{
    config::Url,
    net::grpc::{Request, Response},
    state::service::Service,
};

/// Marks a request that arrived over TLS.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OverTls;

/// Returns the host and the optional port that a request names, or `""` if it names none.
///
/// A server that browsers can reach must check it to prevent DNS rebinding.
#[must_use]
pub fn authority<B>(request: &http::Request<B>) -> &str {
    // HTTP/2 has it in the URI, and HTTP/1.1 in a header.
    let header = || request.headers().get(HOST)?.to_str().ok();
    request.uri().authority().map(|named| named.as_str()).or_else(header).unwrap_or_default()
}

/// Rejects hosts that are not in `--host-whitelist`.
pub(crate) fn check_whitelist(allowed: &[String], request: &Request) -> Option<Response> {
    if allowed.is_empty() {
        return None;
    }
    let host = host_of(authority(request));
    if allowed.iter().any(|name| name == "*" || is_same(name, host)) {
        return None;
    }
    let body = format!("host {host:?} is not allowed; add it to --host-whitelist\n");
    Some(text(StatusCode::MISDIRECTED_REQUEST, body))
}

/// Rejects a browser's request for a host name that a website may control.
pub(crate) fn check_rebinding(service: &Service, request: &Request) -> Option<Response> {
    // The certificate is not valid for the website's name, and the website has no token.
    let is_protected = request.extensions().get::<OverTls>().is_some() || service.auth.is_enabled();
    if is_protected || !is_from_browser(request) {
        return None;
    }
    let origin = request.headers().get(ORIGIN);
    let authority = authority(request);
    let host = host_of(authority);
    if origin.is_some_and(|origin| gateway::is_allowed(service, origin))
        || is_fixed(host)
        || is_configured(service, host)
    {
        return None;
    }
    let body = format!(
        "browser request for host {host:?} rejected, because it may come from another website; use \
         an IP address or an advertised client URL, or add {:?} to --cors\n",
        format!("http://{authority}"),
    );
    Some(text(StatusCode::MISDIRECTED_REQUEST, body))
}

/// A page can set `User-Agent` in some browsers, so that header never exempts its requests for data.
fn is_from_browser(request: &Request) -> bool {
    let headers = request.headers();
    let agent = headers.get(USER_AGENT);
    let path = request.uri().path();
    if headers.contains_key(ORIGIN) {
        // WebSocket libraries send an origin too. A page cannot change the headers of a handshake.
        return agent.is_some() || !gateway::websocket::is_upgrade(request);
    }
    // Only a GET or HEAD can lack an origin. Of those, only the status stream is private, and only
    // the web UI uses it. Rejecting the UI's start page as well shows its user the remedy.
    let is_start_page = path == "/" && request.method() == Method::GET;
    page::is_stream(path)
        || (is_start_page && agent.is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/")))
}

/// Whether no DNS server decides what `host` refers to (RFC 6761, 6.3).
fn is_fixed(host: &str) -> bool {
    let last_label = host.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
    host.parse::<IpAddr>().is_ok() || last_label.eq_ignore_ascii_case("localhost")
}

/// Whether the operator has named `host`. A `*` in `--host-whitelist` names none, because it is
/// etcd's default.
fn is_configured(service: &Service, host: &str) -> bool {
    let settings = &service.settings.http;
    let mut urls = settings.own_urls.iter().chain(&settings.cors);
    let is_in_url = |url: &str| Url::parse(url).host().is_some_and(|own| is_same(own, host));
    urls.any(|url| url == "*" || is_in_url(url))
        || settings.hosts.iter().any(|name| name != "*" && is_same(name, host))
}

/// Removes the port.
fn host_of(authority: &str) -> &str {
    Url::parse(authority).bare_host().unwrap_or(authority)
}

fn is_same(name: &str, host: &str) -> bool {
    name.trim_matches(['[', ']']).eq_ignore_ascii_case(host)
}
