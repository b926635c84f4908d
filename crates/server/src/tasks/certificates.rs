//! Watches the expiry of the TLS certificates.

use std::{sync::Arc, time::Duration};

use crate::{environment::Env, net::tls::Protection, telemetry::Certificates};

/// Connections can last for months, so certificates are also checked without new ones.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Reloads renewed certificates, warns of expiring ones, and updates the expiry metric.
pub(crate) async fn run(env: Env, certificates: Certificates, protection: Protection) {
    let sides = [("client", protection.clients), ("peer", protection.peers)];
    let sides: Arc<[_]> = sides.into_iter().filter_map(|(side, tls)| Some((side, tls?))).collect();
    while !sides.is_empty() {
        let expirations = sides.iter().flat_map(|(side, tls)| {
            tls.expirations().into_iter().map(|(path, expires)| (*side, path, expires))
        });
        certificates.send_replace(expirations.collect());
        env.sleep(CHECK_INTERVAL).await;
        let sides = Arc::clone(&sides);
        env.run_blocking(move || sides.iter().for_each(|(_, tls)| tls.refresh())).await;
    }
}
