//! The address of a plaintext listener, and whether it may be reachable from other machines.

use tokio::net::ToSocketAddrs;

/// Where to serve plaintext HTTP. A plain address converts to this, and must resolve to loopback. For
/// any other, use TLS or [`trust_network`].
#[derive(Clone, Copy, Debug)]
pub struct PlaintextAddress<A> {
    pub(crate) address: A,
    pub(crate) trusts_network: bool,
}

impl<A: ToSocketAddrs> From<A> for PlaintextAddress<A> {
    fn from(address: A) -> Self {
        Self { address, trusts_network: false }
    }
}

/// Allows plaintext HTTP on an `address` beyond loopback. **Anyone on the network path can then read
/// tokens and data.** Use it behind a proxy that terminates TLS, or on a private network.
///
/// ```
/// use kontiki_http::{ServeError, axum::Router, serve, trust_network};
///
/// async fn behind_a_proxy(router: Router) -> Result<(), ServeError> {
///     serve(trust_network("0.0.0.0:8001"), router).await
/// }
/// ```
#[doc(alias("insecure", "plaintext"))]
pub fn trust_network<A: ToSocketAddrs>(address: A) -> PlaintextAddress<A> {
    PlaintextAddress { address, trusts_network: true }
}
