//! Runs a test again with other kinds of peer connections.

use std::{
    cell::RefCell,
    future::ready,
    io,
    sync::{Arc, Mutex},
};

use kontiki::{Builder, StateMachine, groups::HostBuilder, transport::Streams};
use tokio::io::DuplexStream;

/// Streams in memory, which reach each other by their listen addresses.
#[derive(Clone, Default)]
pub(crate) struct Network(Arc<Mutex<Vec<Streams>>>);

impl Network {
    pub(crate) fn connect(&self, address: &str) -> io::Result<DuplexStream> {
        let all = self.0.lock().unwrap();
        let peer = all.iter().find(|peer| peer.listen_address().as_deref() == Some(address));
        let (near, far) = tokio::io::duplex(1 << 16);
        peer.ok_or(io::ErrorKind::ConnectionRefused)?
            .accept(far, None)
            .map_err(io::Error::other)?;
        Ok(near)
    }

    /// Lets the others connect to `streams`.
    pub(crate) fn add(&self, streams: Streams) -> Streams {
        self.0.lock().unwrap().push(streams.clone());
        streams
    }

    pub(crate) fn streams(&self) -> Streams {
        let network = self.clone();
        self.add(Streams::new(move |address| ready(network.connect(&address))))
    }
}

#[derive(Clone, Default)]
pub(crate) enum Wiring {
    #[default]
    Tcp,
    Streams(Network),
    #[cfg(feature = "tls")]
    Secret,
}

thread_local! {
    /// Each test has its own thread, which also runs its runtime.
    static WIRING: RefCell<Wiring> = RefCell::default();
}

impl Wiring {
    pub(crate) fn run(self, test: fn()) {
        let before = WIRING.replace(self);
        test();
        WIRING.set(before);
    }
}

#[cfg(feature = "tls")]
pub(crate) fn secret(number: u8) -> kontiki::tls::Secret {
    kontiki::tls::Secret::new(format!("0123456789abcdef0123456789abcdef{number}")).unwrap()
}

pub(crate) fn node<S: StateMachine>(builder: Builder<S>) -> Builder<S> {
    match WIRING.with_borrow(Wiring::clone) {
        Wiring::Tcp => builder,
        Wiring::Streams(network) => builder.streams(network.streams()).trust_network(),
        #[cfg(feature = "tls")]
        Wiring::Secret => builder.secret(secret(1)),
    }
}

pub(crate) fn host(builder: HostBuilder) -> HostBuilder {
    match WIRING.with_borrow(Wiring::clone) {
        Wiring::Tcp => builder,
        Wiring::Streams(network) => builder.streams(network.streams()).trust_network(),
        #[cfg(feature = "tls")]
        Wiring::Secret => builder.secret(secret(1)),
    }
}

/// Repeats these tests of the calling module over supplied streams, and with a secret.
macro_rules! also_rewired {
    ($($test:ident),+ $(,)?) => {
        mod over_streams {
            use crate::support::wiring::{Network, Wiring};
            $(#[test] fn $test() { Wiring::Streams(Network::default()).run(super::$test); })+
        }

        #[cfg(feature = "tls")]
        mod with_a_secret {
            use crate::support::wiring::Wiring;
            $(#[test] fn $test() { Wiring::Secret.run(super::$test); })+
        }
    };
}
pub(crate) use also_rewired;
