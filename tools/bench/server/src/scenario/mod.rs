//! Measures a cluster of real servers under faults and load, and prints the results.
//!
//! Three servers and the load run on loopback, with data on disk and etcd's default timeouts.
//! `docs/reference/performance.md` explains the results.
#![expect(clippy::unwrap_used, reason = "an unexpected error ends the measurement")]

mod archive;
mod careless;
mod failover;
mod full_disk;
mod kubernetes;
mod process;
mod resets;
mod secure;
mod writers;

use std::{fs, num::NonZeroUsize, path::PathBuf};

use clap::{Args, Subcommand};
use kontiki_test_support::servers::{self, Servers};
use tempfile::TempDir;

use crate::{Result, server::Server};

#[derive(Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    scenario: Scenario,
    /// The Kontiki binary [default: a release build of this checkout]
    #[arg(long, global = true)]
    kontiki: Option<PathBuf>,
    /// Measure this etcd or Kontiki binary instead
    #[arg(long, global = true, visible_alias = "baseline")]
    etcd: Option<PathBuf>,
    /// The directory for the servers' data
    #[arg(long, global = true, default_value = "target/bench")]
    data_dir: PathBuf,
}

#[derive(Subcommand)]
enum Scenario {
    /// Kill the leader under load, and measure the write gap
    Failover {
        #[arg(default_value = "20")]
        kills: NonZeroUsize,
    },
    /// Measure the effect of careless clients on a well-behaved one
    Careless,
    /// Run the load of a Kubernetes cluster, with a backup and a leader kill
    Kubernetes(kubernetes::Options),
    /// Like `careless`, with TLS and authentication (Kontiki only)
    CarelessTls,
    /// Reset peer connections, and fail on any election (Kontiki only)
    Resets {
        #[arg(default_value_t = 600)]
        seconds: usize,
    },
    /// Measure the throughput with continuous backup and with the audit log (Kontiki only)
    Archive {
        #[arg(default_value = "21")]
        rounds: NonZeroUsize,
    },
    /// Fill the disks, and recover by the manual (Kontiki only; requires root)
    FullDisk(full_disk::Options),
}

impl Scenario {
    const fn supports_etcd(&self) -> bool {
        matches!(self, Self::Failover { .. } | Self::Careless | Self::Kubernetes(_))
    }
}

pub(crate) fn run(options: Options) -> Result {
    let Options { scenario, kontiki, etcd, data_dir } = options;
    let kontiki = || Server::kontiki(kontiki.as_deref(), "");
    let server = etcd.map_or_else(kontiki, |path| Server::identify(&path, ""))?;
    if !server.is_kontiki && !scenario.supports_etcd() {
        return Err("this scenario needs Kontiki; omit --etcd".into());
    }
    // Commands run in the cluster's directory, so relative paths would not resolve.
    let data_dir = fs::create_dir_all(&data_dir)
        .and_then(|()| data_dir.canonicalize())
        .map_err(|error| format!("cannot create {}: {error}", data_dir.display()))?;
    let path = server.path.canonicalize().unwrap_or_else(|_| server.path.clone());
    let setup = &Setup { server: Server { path, ..server }, data_dir };
    servers::run(Box::pin(async {
        match scenario {
            Scenario::Failover { kills } => failover::measure(setup, kills.get()).await,
            Scenario::Careless => {
                let servers = setup.cluster(&[]).await;
                let endpoints = servers.endpoints();
                careless::measure(servers, &endpoints).await;
            }
            Scenario::CarelessTls => {
                let (servers, endpoints) = secure::cluster(setup).await;
                careless::measure(servers, &endpoints).await;
            }
            Scenario::Kubernetes(options) => {
                kubernetes::measure(setup, &kontiki()?.path, &options).await?;
            }
            Scenario::Resets { seconds } => resets::measure(setup, seconds).await?,
            Scenario::Archive { rounds } => archive::measure_throughput(setup, rounds.get()).await,
            Scenario::FullDisk(options) => full_disk::run(setup, &options).await?,
        }
        Ok(())
    }))
}

/// The server to measure, and the place for its data.
struct Setup {
    server: Server,
    data_dir: PathBuf,
}

impl Setup {
    /// Starts three servers with the default settings and `flags`.
    async fn cluster(&self, flags: &[&str]) -> Servers {
        let mut servers = self.unstarted(3, flags);
        servers.start_all().await;
        servers
    }

    fn unstarted(&self, count: usize, flags: &[&str]) -> Servers {
        let mut servers = self.with_test_settings(count);
        servers.varies_threads = false;
        let defaults =
            ["--heartbeat-interval=100", "--election-timeout=1000", "--log-segment-bytes=67108864"];
        defaults.iter().chain(flags).for_each(|flag| servers.set_flag(flag));
        servers
    }

    /// Configures servers with the short timeouts and small segments of the end-to-end tests.
    fn with_test_settings(&self, count: usize) -> Servers {
        let mut servers = Servers::unstarted_in(TempDir::new_in(&self.data_dir).unwrap(), count);
        servers.is_etcd = !self.server.is_kontiki;
        (0..count).for_each(|index| servers.set_program(index, &self.server.path));
        servers
    }
}
