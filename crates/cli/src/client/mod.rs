//! The commands that connect to a running cluster.
//!
//! Flags and output follow etcdctl. Three kinds of failure are distinguished:
//!
//! - The server is unreachable. Nothing was sent, and the next endpoint is tried.
//! - The server rejects the request. Its error is reported without a retry.
//! - The request times out. The error states that the outcome of a write is unknown.

mod commands;
mod migration;
mod output;
mod transport;

use std::{io, sync::OnceLock, time::Duration};

use clap::Args;

use crate::duration;
use output::Output;

pub(crate) use commands::ClientCommand;
pub(crate) use output::Format;
pub(crate) use transport::{Connection, TlsArgs, connect, describe};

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
    write_out: Format,

    /// Print keys and values as hexadecimal escapes (with `-w simple`)
    #[arg(long, global = true)]
    hex: bool,

    /// Connection timeout
    #[arg(long, global = true, value_name = "TIME", default_value = "2s", value_parser = duration::parse)]
    dial_timeout: Duration,

    /// Request timeout
    #[arg(long, global = true, value_name = "TIME", default_value = "5s", value_parser = duration::parse)]
    command_timeout: Duration,

    /// User name for authentication; prompts for the password if it is omitted
    #[arg(long, global = true, value_name = "NAME[:PASSWORD]")]
    user: Option<String>,

    /// Password for --user
    #[arg(long, global = true, value_name = "PASSWORD", requires = "user")]
    password: Option<String>,

    #[arg(skip)]
    asked: OnceLock<String>,

    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

impl ClientArgs {
    fn output<'a>(&self, stdout: &'a mut dyn io::Write) -> Output<'a> {
        Output { stdout, format: self.write_out, hex: self.hex }
    }

    /// The same for another cluster.
    fn for_cluster(
        &self,
        endpoints: Vec<String>,
        user: Option<String>,
        password: Option<String>,
        tls: TlsArgs,
    ) -> Self {
        Self { endpoints, user, password, tls, asked: OnceLock::new(), ..self.clone() }
    }
}
