//! Connections to a running cluster, with login and retries. This module imports no command.
//!
//! Flags and output follow etcdctl. Three kinds of failure are distinguished:
//!
//! - The server is unreachable. Nothing was sent, and the next endpoint is tried.
//! - The server rejects the request. Its error is reported without a retry.
//! - The request times out. The error states that the outcome of a write is unknown.
//!
//! Long-running commands instead [`retry`] their idempotent requests.

mod connection;
pub(crate) mod lease;
mod login;
pub(crate) mod metric;
pub(crate) mod retry;
mod tls;
mod transport;

use std::{
    env,
    io::{self, Write as _},
    time::Duration,
};

use clap::{ArgMatches, Args, parser::ValueSource};

use crate::{
    duration,
    output::{Format, Output},
};
use transport::TransportArgs;

pub(crate) use connection::Connection;
pub(crate) use login::{LoginArgs, is_bad_password};
pub(crate) use tls::TlsArgs;
pub(crate) use transport::{connect, connect_over, describe, is_denial};

/// Flags of every client command.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Client options")]
pub(crate) struct ClientArgs {
    /// Comma-separated endpoints; the first reachable one is used
    #[arg(long, global = true, env = "KONTIKI_ENDPOINTS", hide_env_values = true)]
    #[arg(value_delimiter = ',')]
    #[arg(value_name = "HOST[:PORT]", default_value = "127.0.0.1:2379")]
    pub(crate) endpoints: Vec<String>,

    /// Output format
    #[arg(
        short = 'w',
        long,
        global = true,
        value_enum,
        value_name = "FORMAT",
        default_value = "simple"
    )]
    pub(crate) write_out: Format,

    /// Print keys and values as hexadecimal escapes, or member IDs in hexadecimal with `-w json`
    #[arg(long, global = true)]
    hex: bool,

    /// Connection timeout; 0 disables it
    #[arg(long, global = true, value_name = "TIME", default_value = "2s", value_parser = parse_limit)]
    pub(crate) dial_timeout: Duration,

    /// Request timeout
    #[arg(long, global = true, value_name = "TIME", default_value = "5s", value_parser = duration::parse)]
    pub(crate) command_timeout: Duration,

    #[command(flatten)]
    pub(crate) login: LoginArgs,

    #[command(flatten)]
    pub(crate) tls: TlsArgs,

    #[command(flatten)]
    transport: TransportArgs,
}

/// Parses a timeout for which zero means no limit.
fn parse_limit(text: &str) -> Result<Duration, String> {
    const UNLIMITED: Duration = Duration::from_secs(365 * 24 * 60 * 60);
    duration::parse(text).map(|limit| if limit.is_zero() { UNLIMITED } else { limit })
}

impl ClientArgs {
    pub(crate) fn output<'a>(&self, stdout: &'a mut dyn io::Write) -> Output<'a> {
        Output { stdout, format: self.write_out, hex: self.hex }
    }

    /// Returns these settings, adapted to another cluster.
    pub(crate) fn for_cluster(
        &self,
        endpoints: Vec<String>,
        user: Option<String>,
        password: Option<String>,
        tls: TlsArgs,
    ) -> Self {
        Self { endpoints, login: LoginArgs::new(user, password), tls, ..self.clone() }
    }
}

/// Warns if `ETCDCTL_ENDPOINTS` names other servers than those that a command uses by default.
/// Only `etcdctl` reads that variable, so the command may reach another cluster than intended.
pub(crate) fn warn_of_unused_endpoints(root: &ArgMatches) {
    let Some((command, matches)) = root.subcommand() else { return };
    let Ok(Some(used)) = matches.try_get_many::<String>("endpoints") else { return };
    let used = used.map(String::as_str).collect::<Vec<_>>().join(",");
    let is_offline = command == "snapshot"
        && matches!(matches.subcommand_name(), Some("restore" | "hashkv" | "status" | "verify"));
    if !is_offline
        && matches.value_source("endpoints") != Some(ValueSource::CommandLine)
        && env::var("ETCDCTL_ENDPOINTS").is_ok_and(|set| !set.is_empty() && set != used)
    {
        drop(writeln!(
            io::stderr(),
            "Warning: ETCDCTL_ENDPOINTS is ignored, and this command uses {used}; set \
             KONTIKI_ENDPOINTS, or run this program as etcdctl"
        ));
    }
}
