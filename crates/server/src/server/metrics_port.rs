//! `--listen-metrics-urls`: listeners that serve only metrics and probes, for networks that must
//! not reach the API.

use std::{convert::Infallible, sync::Arc, time::Duration};

use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use kontiki_tls::{Stream, Tls};
use tokio::{net::TcpStream, sync::watch, task::JoinSet, time};

use crate::{
    RunningServer, StartError,
    api::http,
    config,
    net::{
        request_body::RequestBody,
        sockets::{self, Listener},
        unix::UnixSocket,
    },
    state::service::Service,
};

/// The time limit for the TLS handshake and for each request head.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// The connection limit per port, which suffices for scrapers and probes.
const CONNECTIONS_MAX: usize = 64;

/// The backoff after a failed `accept`.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

impl RunningServer {
    /// Binds [`listen_metrics_urls`](crate::ServerOptions::listen_metrics_urls).
    pub(super) async fn serve_metrics(&mut self, tls: Option<Tls>) -> Result<(), StartError> {
        let urls = self.options.listen_metrics_urls.clone();
        let (secure, plain): (Vec<String>, Vec<String>) =
            urls.into_iter().partition(|url| config::is_https(url));
        for (urls, tls) in [(plain, None), (secure, tls)] {
            let addresses = config::metrics_addresses(&urls)?;
            let bound = sockets::listen(&addresses).await;
            let bound =
                bound.map_err(|(address, source)| StartError::ListenMetrics { address, source })?;
            for listener in bound {
                let (service, is_stopping) = (Arc::clone(&self.service), self.stop.subscribe());
                self.listeners.spawn(serve((listener, tls.clone()), service, is_stopping));
            }
        }
        if let Some(path) = &self.options.health_socket {
            match UnixSocket::bind(path) {
                Ok(socket) => {
                    let (service, is_stopping) = (Arc::clone(&self.service), self.stop.subscribe());
                    self.listeners.spawn(serve(
                        (Listener::Unix(socket), None),
                        service,
                        is_stopping,
                    ));
                }
                Err(error) => {
                    let path = path.display();
                    tracing::warn!(%path, %error, "cannot create the health socket");
                }
            }
        }
        Ok(())
    }
}

async fn serve(
    (listener, tls): (Listener, Option<Tls>),
    service: Arc<Service>,
    mut is_stopping: watch::Receiver<bool>,
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = stopped(&mut is_stopping) => return,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => {
                    connections.spawn(serve_connection((stream, tls.clone()), Arc::clone(&service)));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a metrics connection");
                    time::sleep(ACCEPT_BACKOFF).await;
                }
            },
        }
    }
}

/// Completes when the server stops or the sender is dropped.
async fn stopped(is_stopping: &mut watch::Receiver<bool>) {
    drop(is_stopping.wait_for(|is_stopping| *is_stopping).await);
}

async fn serve_connection((stream, tls): (TcpStream, Option<Tls>), service: Arc<Service>) {
    let stream = match tls {
        Some(tls) => match time::timeout(SILENCE_TIMEOUT, tls.accept(stream)).await {
            Ok(Ok(stream)) => stream,
            _ => return,
        },
        None => Stream::Left(stream),
    };
    let answer = service_fn(move |request: hyper::Request<_>| {
        let request = request.map(RequestBody::Http1);
        let service = Arc::clone(&service);
        async move { Ok::<_, Infallible>(http::answer(&service, request).await) }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(SILENCE_TIMEOUT);
    if let Err(error) = http.serve_connection(TokioIo::new(stream), answer).await {
        tracing::debug!(%error, "metrics connection closed with an error");
    }
}
