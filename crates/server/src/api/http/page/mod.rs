//! The web UI at `/` on the client port: embedded assets and a server status stream.
//!
//! Its content security policy forbids external resources and allows connections only to cluster
//! members. It accesses the store through the JSON gateway, like any other client.

mod files;
mod relay;
mod status;

use std::{fmt, sync::Arc};

use http::{
    HeaderMap, HeaderValue, Method, StatusCode,
    header::{self, HeaderName},
};

use crate::{
    config::{Url, options::WebPage},
    net::grpc::{Body, Request, Response},
    state::service::Service,
};

pub use super::host::authority;
pub use files::{PageFile, page_file};

/// Serves a web UI request. Returns `None` for other requests, or if the UI is disabled.
pub(crate) async fn answer(service: &Arc<Service>, request: &Request) -> Option<Response> {
    let is_read = [Method::GET, Method::HEAD].contains(request.method());
    if service.settings.http.web_page == WebPage::Off || !is_read {
        return None;
    }
    let path = request.uri().path();
    if is_stream(path) {
        return Some(status::answer(service, request).await);
    }
    let file = page_file(path.strip_prefix('/')?)?;
    let policy = policy(&connect_sources(service));
    Some(respond(request.method(), request.headers(), file, &policy))
}

/// Whether `path` is the status stream, which lasts until the client disconnects.
pub(crate) fn is_stream(path: &str) -> bool {
    path == "/page/status"
}

/// The origins of all advertised client URLs, for `connect-src`.
fn connect_sources(service: &Service) -> Vec<String> {
    let members = service.registry.list();
    let mut origins: Vec<String> = members
        .iter()
        .flat_map(|member| &member.client_ur_ls)
        .filter_map(|url| origin_of(url))
        .collect();
    origins.sort();
    origins.dedup();
    origins
}

/// Serializes a URL's origin as browsers do. The result goes into a header, so anything but a plain
/// HTTP(S) URL yields `None`.
fn origin_of(url: &str) -> Option<String> {
    let url = Url::parse(url);
    let scheme = url.scheme()?;
    let authority = url.authority();
    let is_plain = authority.bytes().all(|b| b.is_ascii_alphanumeric() || b".-:[]".contains(&b));
    (url.is_http() && is_plain && url.host().is_some()).then(|| {
        let default_port = if scheme == "http" { ":80" } else { ":443" };
        let authority = authority.strip_suffix(default_port).unwrap_or(authority);
        format!("{scheme}://{}", authority.to_ascii_lowercase())
    })
}

/// Returns the web UI's content security policy, which allows connections to the page's own origin
/// and to `connect_to`.
#[doc(alias = "csp", alias = "content_security_policy")]
#[must_use]
pub fn policy(connect_to: &[impl fmt::Display]) -> String {
    let mut policy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; connect-src 'self'"
        .to_owned();
    for source in connect_to {
        policy.push_str(&format!(" {source}"));
    }
    policy
}

/// Returns the response headers for a web UI asset, including its caching and security headers.
///
/// `policy` is the [content security policy](policy).
#[must_use]
pub fn page_headers(file: &PageFile, policy: &str) -> HeaderMap {
    let text = |text: &str| HeaderValue::from_str(text).unwrap_or(HeaderValue::from_static(""));
    let fixed = HeaderValue::from_static;
    let headers: [(HeaderName, HeaderValue); 8] = [
        (header::CONTENT_TYPE, fixed(file.kind)),
        (header::CONTENT_SECURITY_POLICY, text(policy)),
        (header::ETAG, text(&file.etag(policy))),
        (header::CACHE_CONTROL, fixed("no-cache")), // always revalidate the ETag
        (header::X_CONTENT_TYPE_OPTIONS, fixed("nosniff")),
        (header::X_FRAME_OPTIONS, fixed("DENY")),
        (header::REFERRER_POLICY, fixed("no-referrer")),
        (HeaderName::from_static("cross-origin-resource-policy"), fixed("same-origin")),
    ];
    headers.into_iter().collect()
}

fn respond(method: &Method, request_headers: &HeaderMap, file: PageFile, policy: &str) -> Response {
    let mut response = http::Response::new(Body::Done);
    *response.headers_mut() = page_headers(&file, policy);
    let known = request_headers.get(header::IF_NONE_MATCH).and_then(|known| known.to_str().ok());
    let etag = file.etag(policy);
    if known.is_some_and(|known| known.split(',').any(|one| one.trim().ends_with(&etag))) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else if method == Method::HEAD {
        response.headers_mut().insert(header::CONTENT_LENGTH, file.text.len().into());
    } else {
        *response.body_mut() = Body::Plain(file.text.into());
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_serialized_as_in_browsers() {
        let cases = [
            ("http://n1:2379", Some("http://n1:2379")),
            ("https://N1.Example:443/", Some("https://n1.example")),
            ("http://[::1]:80", Some("http://[::1]")),
            ("unix://n1", None),
            ("http://n1:2379; script-src *", None),
            ("http://", None),
            ("n1:2379", None),
        ];
        for (url, origin) in cases {
            assert_eq!(origin_of(url).as_deref(), origin, "{url}");
        }
    }
}
