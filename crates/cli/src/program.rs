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

/// The version, including the build commit if it is known.
pub(crate) const VERSION: &str = env!("BUILD_VERSION");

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
}
