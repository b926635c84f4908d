//! `--listen-client-http-urls`: separate listeners for the JSON gateway, metrics and probes.

use std::sync::Arc;

use kontiki_tls::Tls;

use crate::{
    RunningServer, StartError, config,
    net::sockets,
    server::listener::{self, Manner},
};

impl RunningServer {
    /// Binds [`listen_client_http_urls`](crate::ServerOptions::listen_client_http_urls).
    pub(super) async fn serve_http(&mut self, tls: Option<Tls>) -> Result<(), StartError> {
        let urls = self.options.listen_client_http_urls.clone();
        let (secure, plain): (Vec<String>, Vec<String>) =
            urls.into_iter().partition(|url| config::is_https(url));
        let manner = Manner::new(self.config.max_concurrent_streams, &self.options).http();
        for (urls, tls) in [(plain, None), (secure, tls)] {
            let addresses = config::http_addresses(&urls)?;
            let bound = sockets::listen(&addresses).await;
            let bound =
                bound.map_err(|(address, source)| StartError::ListenHttp { address, source })?;
            for listener in bound {
                let (service, is_stopping) = (Arc::clone(&self.service), self.stop.subscribe());
                let socket = (listener, tls.clone());
                self.listeners.spawn(listener::serve(socket, service, manner, is_stopping));
            }
        }
        Ok(())
    }
}
