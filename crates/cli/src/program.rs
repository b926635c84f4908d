//! The name that the binary runs under. As `etcd`, `etcdctl` or `etcdutl`, it has that tool's
//! command line and defaults.
//!
//! The name, or a path to it, can also be the first argument, as in `kontiki etcdctl get KEY`. Each
//! flag's help gives a default that depends on the name.

use std::{
    env,
    ffi::OsString,
    path::{Path, PathBuf},
    sync::LazyLock,
};

use clap::{Args as _, Command, CommandFactory as _};
use kontiki_server::API_VERSION;

use crate::{Cli, VERSION, client::ClientArgs, commands::Etcdutl, failure::Failure, help};

/// The commands that are omitted from the help of `etcdctl`.
const NOT_IN_ETCDCTL: [&str; 11] = [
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Program {
    Kontiki,
    Etcd,
    Etcdctl,
    Etcdutl,
}

/// The program, and the position of its name in the command line. The image's entry point is
/// `kontiki`, so a container's command such as `/usr/local/bin/etcd` comes second.
static INVOCATION: LazyLock<(Program, usize)> = LazyLock::new(|| {
    let named = env::args_os().zip(0..2).find_map(|(word, position)| {
        // A flag such as `--data-dir=/var/lib/etcd` names no program.
        let is_flag = word.as_encoded_bytes().starts_with(b"-");
        let name = Path::new(&word).file_name().filter(|_| !is_flag)?;
        let tools = [Program::Etcd, Program::Etcdctl, Program::Etcdutl];
        Some((tools.into_iter().find(|tool| name == tool.name())?, position))
    });
    named.unwrap_or((Program::Kontiki, 0))
});

impl Program {
    pub(crate) fn current() -> Self {
        INVOCATION.0
    }

    /// The arguments that follow the name of the program.
    pub(crate) fn arguments() -> Vec<OsString> {
        env::args_os().skip(INVOCATION.1 + 1).collect()
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Kontiki => "kontiki",
            Self::Etcd => "etcd",
            Self::Etcdctl => "etcdctl",
            Self::Etcdutl => "etcdutl",
        }
    }

    /// The default data directory of a member.
    pub(crate) fn data_dir(self, member: &str) -> PathBuf {
        format!("{member}.{}", if self == Self::Kontiki { "kontiki" } else { "etcd" }).into()
    }

    /// The commands, flags and help under this name.
    pub(crate) fn command(self) -> Command {
        let root = if self == Self::Etcdutl { Etcdutl::command() } else { Cli::command() };
        let root = root.bin_name(self.name());
        match self {
            Self::Etcd => {
                root.mut_subcommand("serve", |serve| serve.override_usage("etcd [OPTIONS]"))
            }
            Self::Etcdctl => NOT_IN_ETCDCTL.iter().fold(root.after_help(None), |root, name| {
                // The simulator's commands are optional.
                match root.find_subcommand(name) {
                    Some(_) => root.mut_subcommand(name, |command| command.hide(true)),
                    None => root,
                }
            }),
            Self::Kontiki => help::with_grouped_commands(root),
            Self::Etcdutl => root,
        }
    }

    /// Handles the commands of etcd's tools that have no counterpart in `kontiki`. Returns their
    /// output, or `None` for any other command. `args` are [normalized](crate::arguments).
    pub(crate) fn builtin(self, args: &[OsString]) -> Result<Option<String>, Failure> {
        let words: Vec<&str> = args.iter().map(|arg| arg.to_str().unwrap_or_default()).collect();
        let is_version = |word: &&str| ["--version", "-version", "--version=true"].contains(word);
        Ok(match (self, &words[..]) {
            (Self::Kontiki, [word, ..]) => {
                let Some(advice) = help::misnamed_command(word) else { return Ok(None) };
                return Err(Failure::usage(format!("there is no command `{word}`; {advice}")));
            }
            (Self::Kontiki, _) => None,
            (Self::Etcd, flags) if flags.iter().any(is_version) => Some(server_version()),
            (Self::Etcd, [_, mode @ ("gateway" | "grpc-proxy"), ..]) => {
                return Err(Failure::usage(format!(
                    "`etcd {mode}` is not supported; connect clients to the members directly, or \
                     run the {mode} of an etcd binary in front of them"
                )));
            }
            (Self::Etcdctl | Self::Etcdutl, ["version" | "--version", ..]) => {
                let minor = API_VERSION.rsplit_once('.').map_or(API_VERSION, |(minor, _)| minor);
                let name = self.name();
                Some(format!(
                    "{name} version: {API_VERSION}\nAPI version: {minor}\nKontiki version: {VERSION}\n"
                ))
            }
            (Self::Etcdctl, ["options", ..]) => {
                let options = ClientArgs::augment_args(Command::new("etcdctl"));
                Some(options.help_template("{all-args}\n").render_help().to_string())
            }
            _ => None,
        })
    }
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
