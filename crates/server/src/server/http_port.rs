//! `--listen-client-http-urls`: separate listeners for the JSON gateway, metrics and probes.

use kontiki_tls::Tls;

use super::Listener;
use crate::{ServerOptions, StartError, config, net::schemes};

/// Binds [`listen_client_http_urls`](ServerOptions::listen_client_http_urls).
pub(super) async fn bind(
    options: &ServerOptions,
    tls: Option<&Tls>,
) -> Result<Vec<Listener>, StartError> {
    let (secure, plain): (Vec<String>, Vec<String>) = options
        .listen_client_http_urls
        .iter()
        .cloned()
        .partition(|url| config::Url::parse(url).is_tls());
    let (plain, secure) = (config::http_addresses(&plain)?, config::http_addresses(&secure)?);
    let bound = schemes::listen(&plain, &secure, tls).await;
    bound.map_err(|(address, source)| StartError::ListenHttp { address, source })
}
