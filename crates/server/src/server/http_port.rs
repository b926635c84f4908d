//! `--listen-client-http-urls`: separate listeners for the JSON gateway, metrics and probes.

use std::sync::Arc;

use kontiki_tls::Tls;

use crate::{
    RunningServer, StartError, config,
    net::schemes,
    server::listener::{self, Manner},
};

impl RunningServer {
    /// Binds [`listen_client_http_urls`](crate::ServerOptions::listen_client_http_urls).
    pub(super) async fn serve_http(&mut self, tls: Option<Tls>) -> Result<(), StartError> {
        let urls = self.options.listen_client_http_urls.clone();
        let (secure, plain): (Vec<String>, Vec<String>) =
            urls.into_iter().partition(|url| config::is_https(url));
        let manner = Manner::new(self.config.max_concurrent_streams, &self.options).http();
        let (plain, secure) = (config::http_addresses(&plain)?, config::http_addresses(&secure)?);
        let bound = schemes::listen(&plain, &secure, tls.as_ref()).await;
        for socket in
            bound.map_err(|(address, source)| StartError::ListenHttp { address, source })?
        {
            let (service, is_stopping) = (Arc::clone(&self.service), self.stop.subscribe());
            self.listeners.spawn(listener::serve(socket, service, manner, is_stopping));
        }
        Ok(())
    }
}
