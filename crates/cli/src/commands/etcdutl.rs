//! The command line of `etcdutl`.

use std::{io, path::PathBuf, time::Duration};

use clap::{CommandFactory as _, Parser, Subcommand};

use super::snapshot::{HashArgs, Offline};
use crate::{
    completion::{self, CompletionArgs},
    duration,
    failure::Failure,
    output::{Format, Output},
};

/// Kontiki's offline tools, with the command line of etcdutl
#[derive(Debug, Parser)]
#[command(name = "etcdutl", arg_required_else_help = true, args_override_self = true)]
pub(crate) struct Etcdutl {
    /// Output format
    #[arg(short = 'w', long, global = true, value_name = "FORMAT", default_value = "simple")]
    write_out: Format,

    /// Has no effect, because backup files are not locked
    #[arg(long, global = true, hide = true, value_parser = duration::parse)]
    timeout: Option<Duration>,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Inspect or restore a backup
    #[command(subcommand)]
    Snapshot(Offline),
    /// Print the hash of the key history in a backup
    Hashkv(HashArgs),
    /// Succeed without changes, because the store reclaims space automatically
    Defrag {
        /// Data directory
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// Print a shell completion script
    Completion(CompletionArgs),
}

impl Etcdutl {
    pub(crate) fn run(self, stdout: &mut dyn io::Write) -> Result<(), Failure> {
        let output = Output { stdout, format: self.write_out, hex: false };
        match self.command {
            Command::Snapshot(command) => command.run(output),
            Command::Completion(args) => completion::run(&args, &Self::command(), output.stdout),
            Command::Hashkv(args) => Offline::Hashkv(args).run(output),
            Command::Defrag { data_dir } if data_dir.join("member/store").is_dir() => Ok(()),
            Command::Defrag { data_dir } => Err(Failure::new(format!(
                "{} is not a Kontiki data directory; check --data-dir",
                data_dir.display()
            ))),
        }
    }
}
