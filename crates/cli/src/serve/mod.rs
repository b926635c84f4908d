//! `kontiki serve`: runs one server until a signal or a fatal error stops it.

mod archive;
mod args;
mod audit;
mod auth_token;
mod auto_compaction;
mod check;
mod config_file;
mod default_dir;
mod etcd_args;
mod feature_gates;
mod free_memory;
mod image;
mod log;
mod log_outputs;
mod memory_lock;
mod preflight;
mod reload;
mod root_password;
mod runtime;
mod settings;
mod spelling;
mod tls;
mod values;

use std::{
    io::{self, BufRead as _},
    thread,
    time::Duration,
};

use kontiki_server::{
    Faults, RecoverError, RunningServer, RunningWitness, Server, ServerFault, ShutdownError,
    StartError, metrics, tls::TlsError,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::oneshot,
};

use crate::{
    failure::{Failure, with_causes},
    supervisor,
};

pub(crate) use args::ServeArgs;
pub(crate) use check::check_if_requested;
pub(crate) use preflight::{PreflightArgs, preflight};
pub(crate) use settings::{Settings, environment};

/// Runs a server until it shuts down gracefully or fails.
pub(crate) fn run(args: &ServeArgs) -> Result<(), Failure> {
    let config = args.config();
    config
        .validate()
        .map_err(|error| Failure::usage(format!("{error}; see `kontiki serve --help`")))?;
    let mut options = args.options().map_err(Failure::usage)?;
    let reloader = reload::Reloader::default();
    options.certificate_reloader = Some(reloader.certificates.clone());
    let _lines = args.log(reloader.log_files.clone()).map_err(Failure::new)?;
    args.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    args.ignored().iter().for_each(|ignored| tracing::info!("{ignored}"));
    options.member_names = Some(log::MEMBER_NAMES.clone());
    options.root_password = match root_password::read(&environment()) {
        // A setting that has no effect must not stop a member.
        Err(failure) if config.has_data() => {
            tracing::warn!("ignoring {failure}");
            None
        }
        password => password?,
    };
    let is_locked = args.locks_memory() && memory_lock::lock();
    let retention =
        free_memory::start(options.memory_limit_bytes, is_locked).map_err(Failure::new)?;
    // A witness serves no requests.
    let audit = if args.witness { None } else { args.audit.start(&config.name)? };
    options.audit_log = audit.as_ref().map(|(log, _)| log.clone());
    metrics::install();
    let runtime = runtime::build(args.threads(), retention).map_err(Failure::new)?;
    let outcome = runtime.block_on(async {
        let parent = args.stops_with_stdin().then(Faults::default);
        options.faults.clone_from(&parent);
        let mut stop = Stop::new(parent).map_err(Failure::new)?;
        reloader.on_sighup().map_err(Failure::new)?;
        tracing::info!(
            version = crate::program::VERSION,
            name = config.name,
            data_dir = %config.data_dir.display(),
            listen_client_urls = config.listen_client_urls.join(","),
            advertise_client_urls = config.advertise_client_urls.join(","),
            listen_peer_urls = config.listen_peer_urls.join(","),
            "starting",
        );
        if args.witness {
            let starting = Box::pin(Server::start_witness(config.clone(), options));
            let Some(witness) = start(starting, &mut stop).await? else { return Ok(()) };
            return until_witness_stopped(witness, stop).await;
        }
        let starting = Box::pin(Server::start_with(config.clone(), options));
        let Some(server) = start(starting, &mut stop).await? else { return Ok(()) };
        Box::pin(until_stopped(server, stop)).await
    });
    // A hung task must not keep a stopped server's process alive.
    runtime.shutdown_background();
    drop(audit);
    outcome.map_err(|failure| {
        // Report the failure only once, as the last log line.
        tracing::error!("{failure}");
        failure.into_reported()
    })
}

/// Returns `None` if startup is interrupted. A joining server may wait a long time to be added.
async fn start<T>(
    starting: impl Future<Output = Result<T, StartError>>,
    stop: &mut Stop,
) -> Result<Option<T>, Failure> {
    let server = tokio::select! {
        started = starting => started.map_err(|error| cannot_start(&error))?,
        reason = stop.requested() => {
            tracing::info!(reason, "stopped during startup");
            return Ok(None);
        }
    };
    supervisor::notify_ready();
    Ok(Some(server))
}

async fn until_witness_stopped(witness: RunningWitness, mut stop: Stop) -> Result<(), Failure> {
    tokio::select! {
        fault = witness.failed() => match fault {
            ServerFault::Removed => tracing::warn!("{fault}"),
            fault => return Err(stopped_by(&fault)),
        },
        reason = stop.requested() => tracing::info!(reason, "stopping"),
    }
    shut_down(witness.shutdown(), stop).await
}

/// Signals within this interval count as one request to stop.
const SAME_SIGNAL: Duration = Duration::from_secs(1);

async fn until_stopped(mut server: RunningServer, mut stop: Stop) -> Result<(), Failure> {
    let reason = loop {
        let fault = tokio::select! {
            fault = server.failed() => fault,
            reason = stop.requested() => break reason,
        };
        if matches!(fault, ServerFault::Removed) {
            // Bitnami's start script waits for this text of etcd's.
            let error = "the member has been permanently removed from the cluster";
            tracing::warn!(error, "shutting down");
        }
        // A corrupt store is resynchronized from the peers. Any other fault ends the process.
        server = tokio::select! {
            recovered = server.recover(fault) => match recovered {
                Ok(server) => server,
                // The removal was requested. Exit successfully, so that a supervisor does not keep
                // restarting the server.
                Err(RecoverError::Fault(fault @ ServerFault::Removed)) => {
                    tracing::warn!("{fault}");
                    return Ok(());
                }
                Err(RecoverError::Fault(fault)) => return Err(stopped_by(&fault)),
                Err(error) => return Err(Failure::new(with_causes(&error))),
            },
            reason = stop.requested() => {
                tracing::info!(reason, "stopped while handling a fault");
                return Ok(());
            }
        };
    };
    tracing::info!(reason, "stopping");
    shut_down(server.shutdown(), stop).await
}

fn stopped_by(fault: &ServerFault) -> Failure {
    Failure::new(log::MEMBER_NAMES.translate(&with_causes(fault)))
}

/// Completes a graceful shutdown, unless a second request aborts it.
async fn shut_down(
    shutdown: impl Future<Output = Result<(), ShutdownError>>,
    mut stop: Stop,
) -> Result<(), Failure> {
    let second = async {
        // A tool that signals both a process and its group delivers one request twice.
        drop(tokio::time::timeout(SAME_SIGNAL, stop.requested()).await);
        stop.requested().await
    };
    tokio::select! {
        done = shutdown => done.map_err(|fault| Failure::new(with_causes(&fault)))?,
        reason = second => {
            return Err(Failure::new(format!("graceful shutdown aborted by a second {reason}")));
        }
    }
    tracing::info!("stopped");
    Ok(())
}

/// A supervisor does not restart a server whose settings are invalid. It must restart one whose
/// files are missing or half written, because another program may be about to provide them.
fn cannot_start(error: &StartError) -> Failure {
    match error {
        StartError::Config(error) if error.is_about_file() => Failure::new(error),
        StartError::Config(error) => Failure::usage(error),
        StartError::ClientTls(cause) | StartError::PeerTls(cause) => match cause {
            TlsError::Read { .. }
            | TlsError::Write { .. }
            | TlsError::Content { .. }
            | TlsError::Mismatch { .. } => Failure::new(with_causes(error)),
            _ => Failure::usage(with_causes(error)),
        },
        other => Failure::new(with_causes(other)),
    }
}

/// The sources of a request to stop.
struct Stop {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
    stdin_closed: Option<oneshot::Receiver<()>>,
}

impl Stop {
    /// `faults` is set if a parent process controls the server through stdin.
    fn new(faults: Option<Faults>) -> io::Result<Self> {
        let stdin_closed = faults.map(watch_stdin).transpose()?;
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            stdin_closed,
        })
    }

    /// Waits for the next request to stop, and returns its name. Cancel safe.
    async fn requested(&mut self) -> &'static str {
        let stdin_closed = &mut self.stdin_closed;
        let closed = async {
            match stdin_closed {
                // The sender never sends. It is dropped at EOF.
                Some(closed) => drop(closed.await),
                None => std::future::pending().await,
            }
            *stdin_closed = None;
        };
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            () = closed => "end of stdin",
        }
    }
}

/// The lines on stdin with which `kontiki dev` injects and clears faults.
pub(crate) mod fault_command {
    pub(crate) const CUT_OFF: &str = "cut-off";
    pub(crate) const DISK_FULL: &str = "disk-full";
    pub(crate) const NONE: &str = "none";
}

/// Applies the fault commands on stdin. The returned receiver completes at EOF, which means that
/// the parent has closed the pipe or died.
fn watch_stdin(faults: Faults) -> io::Result<oneshot::Receiver<()>> {
    let (closed, is_closed) = oneshot::channel::<()>();
    thread::Builder::new().name("stdin".to_owned()).spawn(move || {
        for line in io::stdin().lock().split(b'\n').map_while(Result::ok) {
            match str::from_utf8(&line) {
                Ok(fault_command::CUT_OFF) => faults.cut_off(true),
                Ok(fault_command::DISK_FULL) => faults.fill_disk(true),
                Ok(fault_command::NONE) => {
                    faults.cut_off(false);
                    faults.fill_disk(false);
                }
                _ => {} // a command from a newer parent
            }
        }
        drop(closed);
    })?;
    Ok(is_closed)
}
