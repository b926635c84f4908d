//! The root of the command line, under each of the binary's names.

use std::{env, ffi::OsString};

use clap::{Args as _, CommandFactory as _, Parser, Subcommand};
use kontiki_server::proto::API_VERSION;

#[cfg(feature = "sim")]
use crate::simulator::{labs, sim};
use crate::{
    admin, bench,
    client::ClientArgs,
    commands::{self, ClientCommand, Etcdutl},
    completion, dev,
    failure::Failure,
    health, help, job, pod,
    program::{Program, VERSION},
    rebuild, serve,
};

/// The commands that are omitted from the help of `etcdctl`.
const NOT_IN_ETCDCTL: [&str; 12] = [
    "admin",
    "dev",
    "serve",
    "preflight",
    "health",
    "bench",
    "labs",
    "sim",
    "rebuild",
    "archive",
    "undo",
    "safe-to-stop",
];

const SESSION: &str = "\
Examples:
  kontiki dev                                   # start a local three-node cluster
  kontiki put hello world
  kontiki get hello --endpoints 127.0.0.1:2389  # read from another member
  kontiki status --cluster                      # show the leader and each member's status
  etcdctl get hello                             # etcd tools and clients also work";

/// A Raft-replicated key-value store compatible with the etcd v3 API
#[derive(Debug, Parser)]
#[command(name = "kontiki", version = VERSION, after_help = SESSION, subcommand_required = true)]
#[command(arg_required_else_help = true, args_override_self = true, disable_help_subcommand = true)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a local development cluster
    Dev(dev::DevArgs),
    /// Run a server
    Serve(Box<serve::ServeArgs>),
    /// List the settings of an etcd member that would be rejected or behave differently
    Preflight(serve::PreflightArgs),
    /// Check that the local server is alive, through its health socket
    Health(health::HealthArgs),
    /// Benchmark a Kontiki or etcd cluster
    Bench(Box<bench::BenchArgs>),
    /// Run the lab scenarios of the Raft course in the deterministic simulator
    #[cfg(feature = "sim")]
    Labs(labs::LabsArgs),
    /// Run randomized simulations with fault injection
    #[cfg(feature = "sim")]
    Sim(sim::SimArgs),
    /// Force a new cluster from one surviving member after quorum loss (may lose data)
    Rebuild(rebuild::RebuildArgs),
    /// List, verify, restore or manage a continuous backup
    Archive(Box<commands::archive::ArchiveArgs>),
    /// Operate an application that embeds the Kontiki library
    Admin(Box<admin::AdminArgs>),
    /// Print a shell completion script
    Completion(completion::CompletionArgs),
    /// Print the version and build commit
    Version,
    #[command(name = job::launcher::SUBCOMMAND, hide = true)]
    Launcher(job::launcher::LauncherArgs),
    #[command(name = job::watchdog::SUBCOMMAND, hide = true)]
    Watchdog,
    /// Manage the member of a pod of the Helm chart
    #[command(hide = true)]
    Pod(Box<pod::PodArgs>),
    #[command(flatten)]
    Client(Box<ClientCommand>),
}

/// The commands, flags and help under the name of `program`.
pub(crate) fn command(program: Program) -> clap::Command {
    let root = if program == Program::Etcdutl { Etcdutl::command() } else { Cli::command() };
    let root = root.bin_name(program.name()).mut_subcommand("snapshot", help::with_offline_verify);
    match program {
        Program::Etcd => {
            root.mut_subcommand("serve", |serve| serve.override_usage("etcd [OPTIONS]"))
        }
        Program::Etcdctl => NOT_IN_ETCDCTL.iter().fold(root.after_help(None), |root, name| {
            // The simulator's commands are optional.
            match root.find_subcommand(name) {
                Some(_) => root.mut_subcommand(name, |command| command.hide(true)),
                None => root,
            }
        }),
        Program::Kontiki => help::with_grouped_commands(root),
        Program::Etcdutl => root,
    }
}

/// Handles the commands of etcd's tools that have no counterpart in `kontiki`. Returns their
/// output, or `None` for any other command. `args` are [normalized](crate::arguments).
pub(crate) fn builtin(program: Program, args: &[OsString]) -> Result<Option<String>, Failure> {
    let words: Vec<&str> = args.iter().map(|arg| arg.to_str().unwrap_or_default()).collect();
    let is_version = |word: &&str| ["--version", "-version", "--version=true"].contains(word);
    Ok(match (program, &words[..]) {
        (Program::Kontiki, [word, ..]) => {
            let Some(advice) = help::misnamed_command(word) else { return Ok(None) };
            return Err(Failure::usage(format!("there is no command `{word}`; {advice}")));
        }
        (Program::Kontiki, _) => None,
        (Program::Etcd, flags) if flags.iter().any(is_version) => Some(server_version()),
        (Program::Etcd, [_, mode @ ("gateway" | "grpc-proxy"), ..]) => {
            return Err(Failure::usage(format!(
                "`etcd {mode}` is not supported; connect clients to the members directly, or \
                 run the {mode} of an etcd binary in front of them"
            )));
        }
        (Program::Etcdctl | Program::Etcdutl, ["version" | "--version", ..]) => {
            let minor = API_VERSION.rsplit_once('.').map_or(API_VERSION, |(minor, _)| minor);
            let name = program.name();
            Some(format!(
                "{name} version: {API_VERSION}\nAPI version: {minor}\nKontiki version: {VERSION}\n"
            ))
        }
        (Program::Etcdctl, ["options", ..]) => {
            let options = ClientArgs::augment_args(clap::Command::new("etcdctl"));
            Some(options.help_template("{all-args}\n").render_help().to_string())
        }
        _ => None,
    })
}

/// etcd's four lines in etcd's order, because scripts parse them by name and by position.
fn server_version() -> String {
    let commit = VERSION.split(['(', ')']).nth(1).unwrap_or("unknown");
    let arch = match env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let os = if cfg!(target_os = "macos") { "darwin" } else { env::consts::OS };
    format!(
        "etcd Version: {API_VERSION}\nGit SHA: {commit}\nGo Version: none\nGo OS/Arch: {os}/{arch}\n\
         Kontiki version: {VERSION}\n"
    )
}
