//! Finds, builds and identifies server binaries.

use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde_json::Value;

use crate::Result;

/// An etcd or Kontiki binary, and how to start it.
pub(crate) struct Server {
    pub(crate) path: PathBuf,
    pub(crate) is_kontiki: bool,
    pub(crate) version: String,
    pub(crate) flags: Vec<String>,
}

impl Server {
    /// Identifies a binary by its `--version` output. `flags` are split at whitespace.
    pub(crate) fn identify(path: &Path, flags: &str) -> Result<Self> {
        let shown = path.display();
        let output = Command::new(path).arg("--version").stdin(Stdio::null()).output();
        let output = output.map_err(|error| format!("cannot run {shown}: {error}"))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let line = text.lines().next().unwrap_or_default();
        let kontiki = line.strip_prefix("kontiki ");
        let Some(version) = kontiki.or_else(|| line.strip_prefix("etcd Version: ")) else {
            return Err(format!("{shown} is neither etcd nor Kontiki: --version printed {line:?}"));
        };
        Ok(Self {
            path: path.into(),
            is_kontiki: kontiki.is_some(),
            version: version.into(),
            flags: flags.split_whitespace().map(String::from).collect(),
        })
    }

    /// Identifies the given Kontiki binary, or builds the one of this checkout.
    pub(crate) fn kontiki(path: Option<&Path>, flags: &str) -> Result<Self> {
        let server = match path {
            Some(path) => Self::identify(path, flags)?,
            None => Self::identify(&build_kontiki()?, flags)?,
        };
        if !server.is_kontiki {
            return Err(format!("--kontiki needs Kontiki, but {} is etcd", server.path.display()));
        }
        Ok(server)
    }

    /// Returns the named tool in etcd's directory, or the Kontiki binary, which includes its tools.
    pub(crate) fn tool(&self, name: &str) -> Command {
        unconfigured(&if self.is_kontiki {
            self.path.clone()
        } else {
            self.path.with_file_name(name)
        })
    }

    /// Returns the product, the version and any flags.
    pub(crate) fn describe(&self) -> String {
        let product = if self.is_kontiki { "Kontiki" } else { "etcd" };
        match self.flags.as_slice() {
            [] => format!("{product} {}", self.version),
            flags => format!("{product} {} with `{}`", self.version, flags.join(" ")),
        }
    }
}

/// Returns a command without settings from the environment, which the report would not show.
pub(crate) fn unconfigured(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (variable, _) in env::vars_os() {
        if ["ETCD", "KONTIKI_"].iter().any(|it| variable.to_string_lossy().starts_with(it)) {
            command.env_remove(variable);
        }
    }
    command
}

/// Runs a command that must succeed, and returns its standard output.
pub(crate) fn output_of(command: &mut Command) -> Result<String> {
    let program = command.get_program().display().to_string();
    let output = command.output().map_err(|error| format!("cannot run {program}: {error}"))?;
    if !output.status.success() {
        let log = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{program} failed ({}):\n{log}", output.status));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into())
}

/// Returns a Cargo command that runs in the directory of this package.
pub(crate) fn cargo() -> Command {
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(env!("CARGO_MANIFEST_DIR"));
    command
}

fn build_kontiki() -> Result<PathBuf> {
    eprintln!("building Kontiki with the release profile");
    let output = cargo()
        .args(["build", "--release", "--locked", "--package", "kontiki-cli", "--bin", "kontiki"])
        .arg("--message-format=json-render-diagnostics")
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| format!("cannot run cargo: {error}; pass a binary with --kontiki"))?;
    let executable = String::from_utf8_lossy(&output.stdout).lines().rev().find_map(|line| {
        let message: Value = serde_json::from_str(line).ok()?;
        message["executable"].as_str().map(PathBuf::from)
    });
    let executable = executable.filter(|_| output.status.success());
    executable.ok_or_else(|| "cannot build Kontiki; pass a binary with --kontiki".into())
}
