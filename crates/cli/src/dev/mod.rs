//! `kontiki dev`: a local cluster of real processes.
//!
//! Subcommands such as `kontiki dev add` change a running cluster from another terminal.
//!
//! Servers are never restarted automatically. A killed server is shown as dead, with the command
//! that restarts it. Servers cannot outlive this process: each reads a pipe whose write end only
//! this process holds, and stops at EOF, however this process exits.

mod cluster;
mod control;
mod majority;
mod orders;
mod page;
mod screen;
mod watch;
mod witness;

use std::{
    io,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use clap::Args;
use kontiki_server::Url;
use tokio::{
    net::UnixStream,
    process::Command,
    signal::unix::{SignalKind, signal},
    time,
};

use crate::{
    client::{self, Connection, TlsArgs},
    failure::Failure,
    shell,
};
use cluster::Cluster;
use control::ControlSocket;
use orders::DevCommand;
use screen::Screen;
use watch::Watcher;

const HELP: &str = "\
The client ports start at --base-port and increase by 10 per server: 2379, 2389 and 2399 by default.
Each peer port is the client port plus 1. Logs are written to n1.log, n2.log and so on in the data
directory. Restarting with the same directory preserves the data.

Control the running cluster from another terminal, with the same --data-dir:
  kontiki dev add           # add a server, which becomes a voter once it has caught up
  kontiki dev replace n2    # delete the data of n2 and replace it with a new member
  kontiki dev remove n2     # remove n2 from the cluster
  kontiki dev kill n1       # see also stop, pause, cut-off and fill-disk
  kontiki dev start n1      # restart n1, or clear its injected faults

The kill, stop, replace and remove commands are rejected if the cluster would lose quorum.";

const DATA_DIR: &str = "./kontiki-data";

/// The offset of the web UI's port from the base port. No server uses it.
const PAGE_PORT: u16 = 8;

/// The interval for polling the servers.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct DevArgs {
    /// Control a running development cluster
    #[command(subcommand)]
    order: Option<DevCommand>,

    /// Number of servers; a cluster of 2n+1 tolerates n failures
    #[arg(long, value_name = "COUNT", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=7))]
    nodes: u16,

    /// Make the last server a witness, which votes but stores no data
    #[arg(long)]
    witness: bool,

    /// Directory for the servers' data and logs
    #[arg(long, global = true, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,

    /// Client port of the first server
    #[arg(long, value_name = "PORT", default_value_t = 2379)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=65_000))]
    base_port: u16,

    /// Value cache size of each server; see `kontiki serve --help`
    #[arg(long, value_name = "BYTES", value_parser = crate::size::parse::<usize>)]
    cache_bytes: Option<usize>,

    /// Use TLS for all connections, with certificates generated in tls/ under the data directory
    #[arg(long)]
    tls: bool,

    /// Open the web UI in a browser
    #[arg(long)]
    open: bool,

    /// Use a temporary data directory that is deleted on exit
    #[arg(long, conflicts_with = "data_dir")]
    ephemeral: bool,
}

/// Runs a cluster until Ctrl-C or SIGTERM.
pub(crate) async fn run(args: DevArgs) -> Result<(), Failure> {
    match args.order {
        Some(order) => orders::run(order, &args.data_dir).await,
        None if args.witness && args.nodes < 3 => {
            Err(Failure::usage("--witness requires --nodes 3 or more"))
        }
        None => serve(args).await,
    }
}

async fn serve(args: DevArgs) -> Result<(), Failure> {
    let mut interrupt = signal(SignalKind::interrupt()).map_err(Failure::new)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(Failure::new)?;
    // Held until the end, because dropping it deletes the directory.
    let temporary = args.ephemeral.then(temporary_dir).transpose()?;
    let data_dir = temporary.as_ref().map_or(args.data_dir, |dir| dir.path().to_path_buf());

    control::reject_if_running(&data_dir).await?;
    let page = page::listen(args.base_port + PAGE_PORT).await;
    let address = page.as_ref().ok().map(|(_, address)| address.clone());
    let layout = (args.nodes, args.base_port, args.witness);
    let settings = (args.cache_bytes, args.tls);
    let origin = address.as_ref().map(page::Address::origin);
    let mut cluster = Cluster::start(&data_dir, layout, settings, origin)?;
    let mut screen =
        Screen::new(data_dir_flag(&data_dir), address.as_ref().map(page::Address::url));
    let mut socket = match ControlSocket::open(&data_dir) {
        Ok(socket) => Some(socket),
        Err(error) => {
            screen.print_line(&format!(
                "cannot open the control socket, so `kontiki dev` subcommands are unavailable: \
                 {error}"
            ))?;
            None
        }
    };
    match page {
        Ok((listener, address)) => {
            if args.open {
                open(&address.url(), &mut screen)?;
            }
            tokio::spawn(page::serve(listener, address, data_dir.clone()));
        }
        Err(error) => screen.print_line(&format!("cannot start the web UI: {error}"))?,
    }
    screen.print_line(&cluster.greeting())?;
    tokio::spawn(witness::register(cluster.describe_servers()));
    let mut watcher = Watcher::new(&cluster);
    let mut poll = time::interval(POLL_INTERVAL);
    loop {
        tokio::select! {
            _ = poll.tick() => {
                let view = watcher.poll(&mut cluster).await;
                screen.show(&cluster, &view)?;
            }
            ordered = next_order(socket.as_mut()) => {
                let Ok((order, answer)) = ordered else { continue };
                if let Some(message) = control::execute(&mut cluster, &order, answer).await {
                    watcher.follow(&cluster);
                    screen.print_line(&message)?;
                }
            }
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
        }
    }
    screen.close()?;
    screen.print_line("stopping")?;
    let stopped = tokio::select! {
        stopped = cluster.stop() => stopped,
        _ = interrupt.recv() => cluster.kill(),
        _ = terminate.recv() => cluster.kill(),
    };
    screen.print_line(if temporary.is_some() {
        "stopped; the temporary data directory will be deleted"
    } else {
        "stopped; run the same command to restart with the existing data"
    })?;
    stopped
}

fn temporary_dir() -> Result<tempfile::TempDir, Failure> {
    let created = tempfile::Builder::new().prefix("kontiki-dev-").tempdir();
    created.map_err(|error| Failure::new(format!("cannot create a temporary directory: {error}")))
}

/// Opens a URL in the default browser.
fn open(url: &str, screen: &mut Screen) -> io::Result<()> {
    let program = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let silent = Stdio::null;
    let opened =
        Command::new(program).arg(url).stdin(silent()).stdout(silent()).stderr(silent()).spawn();
    match opened {
        Ok(_) => Ok(()),
        Err(error) => screen.print_line(&format!("cannot open a browser with {program}: {error}")),
    }
}

/// Connects to a server that `dev` has started. Its endpoint has a scheme only with `--tls`.
async fn connect(endpoint: &str, dial_timeout: Duration) -> Result<Connection, Failure> {
    let plain = format!("http://{endpoint}");
    let url = if Url::parse(endpoint).scheme().is_some() { endpoint } else { &plain };
    client::connect(url, dial_timeout, &TlsArgs::unverified()).await
}

/// The flag with which a subcommand finds the cluster. It is empty for the default directory.
fn data_dir_flag(data_dir: &Path) -> String {
    if data_dir == Path::new(DATA_DIR) {
        return String::new();
    }
    format!(" --data-dir {}", shell::quote(&data_dir.display().to_string()))
}

/// Waits for the next request. Never completes if there is no control socket.
async fn next_order(
    socket: Option<&mut ControlSocket>,
) -> io::Result<(control::ControlRequest, UnixStream)> {
    match socket {
        Some(socket) => socket.next().await,
        None => std::future::pending().await,
    }
}
