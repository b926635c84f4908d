//! The name that the binary runs under. As `etcd`, `etcdctl` or `etcdutl`, it has that tool's
//! command line and defaults.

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

impl Program {
    pub(crate) fn current() -> Self {
        static CURRENT: LazyLock<Program> = LazyLock::new(|| {
            let invoked = env::args_os().next().unwrap_or_default();
            let name = Path::new(&invoked).file_name().unwrap_or_default();
            let tools = [Program::Etcd, Program::Etcdctl, Program::Etcdutl];
            tools.into_iter().find(|tool| name == tool.name()).unwrap_or(Program::Kontiki)
        });
        *CURRENT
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
