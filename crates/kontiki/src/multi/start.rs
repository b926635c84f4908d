//! Runs a host on tokio, threads and TCP.

use std::{io, net::SocketAddr, sync::Arc};

use tokio::{sync::watch, task::spawn_blocking};
use tracing::Instrument;

use super::{
    Assembled, FrameSink, Host, HostBuilder,
    threads::{self, ThreadPools},
};
use crate::{
    GroupError, StartError,
    clock::Clock,
    multi::net::tcp::{Connections, HostNetwork, NetworkSettings},
    runtime::{
        event_loop::{self, Runnable},
        handle_parts::Phase,
        worker::{Workers, WorkersBuilder},
    },
    standalone::start::{message_bytes_max, random, setting},
    transport::tcp::Listener,
};

impl HostBuilder {
    /// Starts the host on the current tokio runtime, which must have its I/O and time drivers
    /// enabled. Returns once all stored replicas are open.
    ///
    /// A replica that cannot be opened does not fail the start. [`Host::group`] returns its error.
    ///
    /// Dropping the runtime stops the host, and waits up to three seconds for its threads. The data
    /// directory stays locked until they have ended.
    ///
    /// # Errors
    ///
    /// Fails if a setting is missing or invalid, the log cannot be opened, or the listen address is
    /// in use.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the startup and stops the host.
    pub async fn start(mut self) -> Result<Host, StartError> {
        self.validate()?;
        self.connector.check(self.socket.is_some(), false).map_err(setting)?;
        if self.log_options.seed == 0 {
            self.log_options.seed = random()?;
        }
        let listener = self.bind().await?;
        let (id, clock, seed) = (self.id, Arc::clone(&self.clock), random()?);
        let span = tracing::error_span!("kontiki_host", host = id.0);
        let settings = NetworkSettings {
            host: id,
            cluster: self.cluster(),
            connector: self.connector.clone(),
            frame_bytes_max: message_bytes_max(&self.config) + (1 << 20),
            queue_bytes_max: (self.memory_budget / 16).clamp(4 << 20, 64 << 20),
        };
        let (network, connections) = HostNetwork::new(settings);
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let apply_threads = self.apply_threads.unwrap_or(cpus.clamp(4, 8));
        let mut workers = WorkersBuilder::new(span.clone());
        let pools = ThreadPools::start(id, apply_threads, &mut workers);
        let (pools, within) = (Box::new(pools.map_err(StartError::System)?), span.clone());
        // Recovery may block for a long time.
        let assemble = move || within.in_scope(|| self.assemble(seed, Box::new(network), pools));
        let assembled = spawn_blocking(assemble).await.map_err(io::Error::other);
        let Assembled { host, frames, engine, log, preallocator, phase, lock, .. } =
            assembled.map_err(StartError::System)??;
        workers.directory().keep(lock.upgrade());
        for (part, runnable) in [("log", log), ("upkeep", preallocator)] {
            let clock = Arc::clone(&clock);
            let run = move || threads::run(runnable, &*clock);
            threads::spawn(&mut workers, id, part, run).map_err(StartError::System)?;
        }
        let running = RunningHost { engine, workers: workers.build(), phase, clock };
        tokio::spawn(running.run(connections, listener, frames).instrument(span));
        for group in host.groups() {
            if let Err(GroupError::HostStopped(fault)) = host.wait_until_open(group).await {
                host.stopped().await;
                return Err(StartError::Log(fault.into()));
            }
        }
        Ok(host)
    }

    /// Binds the listen address, and determines the advertised one.
    async fn bind(&mut self) -> Result<Listener, StartError> {
        let others = self.peers.iter().filter(|(id, _)| **id != self.id).map(|(_, it)| it);
        if let Some(address) = others.chain(&self.advertise).find(|it| !is_connectable(it)) {
            return Err(setting(format!(
                "hosts cannot connect to {address:?}; use HOST:PORT with a specific host and port"
            )));
        }
        let own = self.peers.get(&self.id);
        // Nothing is bound for streams, so any of the host's addresses will do.
        let advertised = self.advertise.as_ref().filter(|_| self.connector.has_streams());
        let address = self.listen.as_ref().or(own).or(advertised).cloned().unwrap_or_default();
        let exposed = match &self.socket {
            Some(socket) => socket.local_addr().map(|at| at.to_string()).unwrap_or_default(),
            None => address.clone(),
        };
        self.connector.check_exposure(&[exposed]).await.map_err(setting)?;
        let listener = match self.socket.take() {
            Some(socket) => self.connector.adopt(socket),
            None if address.is_empty() => {
                return Err(setting(
                    "a host requires an address; set `listen`, or list it in `peers`",
                ));
            }
            None => self.connector.listen(&address).await,
        };
        let bound = listener.and_then(|listener| Ok((listener.address()?, listener)));
        let (bound, listener) = bound.map_err(|source| StartError::Listen { address, source })?;
        if self.advertise.is_none() && own.is_none_or(|address| !is_connectable(address)) {
            if !is_connectable(&bound) {
                return Err(setting(format!("peers cannot connect to {bound}; set `advertise`")));
            }
            self.advertise = Some(bound);
        }
        Ok(listener)
    }
}

/// If the runtime ends, the order of the fields stops the threads before it waits for them.
struct RunningHost {
    engine: Box<dyn Runnable + Send>,
    workers: Workers,
    phase: watch::Sender<Phase>,
    clock: Arc<dyn Clock>,
}

impl RunningHost {
    /// Runs until the host stops or fails, then releases its resources.
    async fn run(mut self, connections: Connections, listener: Listener, frames: FrameSink) {
        let connections = connections.start(listener, frames);
        event_loop::run(&mut *self.engine, &*self.clock).await;
        let Self { engine, workers, phase, .. } = self;
        drop(engine); // stops the log and the pools
        connections.close().await;
        let fault = phase.borrow().fault();
        let joined = spawn_blocking(|| workers.join(fault)).await;
        phase.send_modify(|phase| *phase = Phase::Stopped(joined.unwrap_or(phase.fault())));
    }
}

fn is_connectable(address: &str) -> bool {
    let has_port =
        |(host, port): (&str, &str)| !host.is_empty() && port.parse().is_ok_and(|it: u16| 0 < it);
    address.rsplit_once(':').is_some_and(has_port)
        && !address.parse::<SocketAddr>().is_ok_and(|it| it.ip().is_unspecified())
}
