//! Resolves the names of peers in the background, so that slow DNS delays only the first connection.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
    vec,
};

use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use hyper_util::client::legacy::connect::dns::Name;
use tokio::net::lookup_host;
use tower_service::Service;

type Lookup = Shared<BoxFuture<'static, Result<Vec<SocketAddr>, String>>>;

#[derive(Clone, Default)]
pub(super) struct Resolver(Arc<Mutex<BTreeMap<String, Entry>>>);

struct Entry {
    /// The result of the last successful lookup before `latest`.
    known: Option<Vec<SocketAddr>>,
    latest: Lookup,
}

/// The lookup outlives a caller that times out, and serves the next one.
fn start_lookup(name: &str) -> Lookup {
    let name = name.to_owned();
    let lookup = async move {
        let found = lookup_host((name.as_str(), 0)).await;
        found.map(Iterator::collect).map_err(|error| format!("cannot resolve {name}: {error}"))
    };
    let lookup = lookup.boxed().shared();
    tokio::spawn(lookup.clone());
    lookup
}

impl Service<Name> for Resolver {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let name = name.as_str();
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let new = || Entry { known: None, latest: start_lookup(name) };
        let entry = entries.entry(name.to_owned()).or_insert_with(new);
        if let Some(finished) = entry.latest.peek().cloned() {
            entry.known = finished.ok().or(entry.known.take());
            entry.latest = start_lookup(name);
        }
        let known = entry.known.clone();
        let latest = entry.latest.clone();
        Box::pin(async move {
            let addresses = match known {
                Some(known) => known,
                None => latest.await.map_err(io::Error::other)?,
            };
            Ok(addresses.into_iter())
        })
    }
}
