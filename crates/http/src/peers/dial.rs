//! Connects to a peer's HTTP port, and upgrades the connection.

use std::{error::Error, io, time::Duration};

use axum::{
    body::Body,
    http::{Request, StatusCode, Uri, header},
};
use hyper::{client::conn::http1, upgrade::Upgraded};
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use kontiki::tls::{Stream, Tls};
use tower_service::Service as _;

use super::resolver::Resolver;
use crate::{
    platform,
    wire::{PEER_PATH, PEER_PROTOCOL},
};

/// It is divided among a name's addresses, so that a dead one leaves time for a probe of the next.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a peer's kernel may stay silent, as on the default transport's own sockets.
const SILENCE_MAX: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) struct Dialer {
    tcp: HttpConnector<Resolver>,
    https: Option<Tls>,
}

impl Dialer {
    pub(super) fn new(https: Option<Tls>) -> Self {
        let mut tcp = HttpConnector::new_with_resolver(Resolver::default());
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        Self { tcp, https }
    }

    /// Only the socket can report a refused connection. No response is evidence of an exit.
    pub(super) async fn dial(mut self, address: String) -> io::Result<TokioIo<Upgraded>> {
        let url: Uri = format!("http://{address}/").parse().map_err(io::Error::other)?;
        let socket = self.tcp.call(url).await.map_err(cause_of)?.into_inner();
        platform::detect_dead_peer(&socket, SILENCE_MAX)?;
        let stream = match &self.https {
            Some(tls) => Box::pin(tls.connect_to(socket, std::slice::from_ref(&address))).await?,
            None => Stream::Left(socket),
        };
        let request = Request::get(PEER_PATH)
            .header(header::HOST, address)
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, PEER_PROTOCOL)
            .body(Body::empty())
            .map_err(io::Error::other)?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| failed(&error))?;
        let upgrade = async {
            let response = sender.send_request(request).await.map_err(|error| failed(&error))?;
            if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                return Err(not_upgraded(response.status()));
            }
            hyper::upgrade::on(response).await.map_err(|error| failed(&error))
        };
        let drive = async { connection.with_upgrades().await.map_err(|error| failed(&error)) };
        let (upgraded, ()) = tokio::try_join!(upgrade, drive)?;
        Ok(TokioIo::new(upgraded))
    }
}

/// Keeps the kind of the socket's error, which the connector wraps.
fn cause_of(error: impl Error + Send + Sync + 'static) -> io::Error {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    match cause {
        Some(cause) => io::Error::new(cause.kind(), cause.to_string()),
        None => io::Error::other(error),
    }
}

fn failed(error: &hyper::Error) -> io::Error {
    let error = kontiki::with_causes(error);
    io::Error::other(format!("the HTTP upgrade failed, or only one side uses HTTPS: {error}"))
}

fn not_upgraded(status: StatusCode) -> io::Error {
    let proxy = format!(
        "a proxy must allow the upgrade type `{PEER_PROTOCOL}` (Envoy: `upgrade_configs`), and one \
         that passes only WebSockets does not work"
    );
    let authentication = "serve `Peers::router` outside the port's own authentication";
    let advice = match status.as_u16() {
        400 => &format!("{proxy}; without a proxy, the peer may not use `Peers` on this port"),
        401 => authentication,
        // Envoy rejects an unknown upgrade type with this status.
        403 => &format!("{proxy}; without a proxy, {authentication}"),
        404 => "the peer must serve `Peers::router` at the root of this port",
        // A proxy has removed the upgrade from the request.
        426 => &proxy,
        _ => "its node is probably not running",
    };
    io::Error::other(format!("the peer's HTTP port responded with {status}; {advice}"))
}

#[cfg(test)]
mod tests {
    use axum::Router;

    use super::*;
    use crate::server::{self, Service};

    #[tokio::test]
    async fn a_rejected_upgrade_names_its_type_if_a_proxy_can_be_the_cause() {
        for (status, is_proxy) in
            [(400, true), (401, false), (403, true), (426, true), (503, false)]
        {
            let status = StatusCode::from_u16(status).unwrap();
            let address = format!("127.0.0.1:{}", kontiki_test_support::free_ports(1)[0]);
            let service = Service::new(Router::new().fallback(async move || status), None);
            let listener = server::bind(&address).await.unwrap();
            tokio::spawn(server::accept(listener, service, std::future::pending()));
            let error = Dialer::new(None).dial(address).await.unwrap_err().to_string();
            assert!(error.contains(status.as_str()), "{error}");
            assert_eq!(error.contains("upgrade type `kontiki-peer`"), is_proxy, "{error}");
        }
    }
}
