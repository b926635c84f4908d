//! `kontiki preflight`: reports how this binary, run as `etcd`, would treat a configuration. It
//! reads files, but writes nothing and opens no connection.

use std::{
    ffi::{OsStr, OsString},
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use clap::{Args, Command, FromArgMatches as _};
use kontiki_server::{Server, ServerConfig, ServerOptions};
use tracing::Level;
use yaml_serde::Value;

use super::{
    ServeArgs,
    settings::{Setting, Settings, Variables, environment},
};
use crate::{
    failure::{Failure, with_causes},
    program::Program,
    text_file,
};

const EXAMPLES: &str = "\
Run it on the member's host, because it reads the certificates and keys. ETCD_* variables in the
environment are included. The exit code is 1 if any setting would be rejected.

Examples:
  kontiki preflight --env-file /etc/etcd.env
  kontiki preflight --manifest /etc/kubernetes/manifests/etcd.yaml
  kontiki preflight -- --config-file /etc/etcd/etcd.yml
  kontiki preflight -- etcd --name n1 --snapshot-count 10000";

/// These must agree with each other, so an error in one invalidates all.
const PEER_FLAGS: [&str; 4] =
    ["listen-peer-urls", "initial-advertise-peer-urls", "initial-cluster", "initial-cluster-state"];

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct PreflightArgs {
    /// File with NAME=VALUE lines, such as a systemd EnvironmentFile
    #[arg(long, value_name = "FILE")]
    env_file: Option<PathBuf>,

    /// Kubernetes pod manifest whose first container runs etcd
    #[arg(long, value_name = "FILE")]
    manifest: Option<PathBuf>,

    /// The command line of etcd
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAGS")]
    flags: Vec<OsString>,
}

#[derive(Default)]
struct Report {
    rejected: Vec<String>,
    differences: Vec<String>,
}

pub(crate) fn preflight(args: &PreflightArgs, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    let (mut flags, mut variables) = (Vec::new(), environment());
    if let Some(path) = &args.env_file {
        variables.extend(read(path, parse_env_file)?);
    }
    if let Some(path) = &args.manifest {
        let (command, env) = read(path, parse_manifest)?;
        flags = command;
        variables.extend(env);
    }
    flags.extend(args.flags.iter().cloned());
    if flags.first().is_some_and(|first| Path::new(first).file_name() == Some(OsStr::new("etcd"))) {
        flags.remove(0);
    }
    let settings = Settings::gather(Program::Etcd, &flags, &variables).map_err(Failure::new)?;
    let Report { rejected, differences } = check(settings);
    for (label, lines) in [("rejected", &rejected), ("differs", &differences)] {
        lines.iter().try_for_each(|line| writeln!(stdout, "{label}: {line}"))?;
    }
    writeln!(stdout, "{} rejected, {} different", rejected.len(), differences.len())?;
    if rejected.is_empty() { Ok(()) } else { Err(Failure::reported()) }
}

fn read<T>(path: &Path, parse: fn(&str) -> Result<T, String>) -> Result<T, Failure> {
    let bytes = fs::read(path).map_err(|error| error.to_string());
    let parsed = bytes.and_then(|bytes| parse(&text_file::decode(&bytes)?));
    parsed.map_err(|why| Failure::usage(format!("{}: {why}", path.display())))
}

fn parse_env_file(text: &str) -> Result<Variables, String> {
    let text = text.replace("\r\n", "\n").replace("\\\n", "");
    let lines =
        text.lines().map(str::trim).filter(|it| !it.is_empty() && !it.starts_with(['#', ';']));
    lines
        .map(|line| {
            let assignment = line.strip_prefix("export ").unwrap_or(line).split_once('=');
            let (name, value) = assignment.ok_or("expected NAME=VALUE on each line")?;
            let value = value.trim();
            let unquoted =
                ['"', '\''].iter().find_map(|it| value.strip_prefix(*it)?.strip_suffix(*it));
            Ok((name.trim().to_owned(), unquoted.unwrap_or(value).into()))
        })
        .collect()
}

/// Returns the command line and the literal variables of the first container.
fn parse_manifest(text: &str) -> Result<(Vec<OsString>, Variables), String> {
    let pod: Value = yaml_serde::from_str(text).map_err(|error| error.to_string())?;
    let container = &pod["spec"]["containers"][0];
    if container.is_null() {
        return Err("expected a pod with spec.containers".to_owned());
    }
    let list = |name: &str| container[name].as_sequence().into_iter().flatten();
    let command = list("command").chain(list("args")).filter_map(Value::as_str).map(OsString::from);
    let variables = list("env")
        .filter_map(|it| Some((it["name"].as_str()?.to_owned(), it["value"].as_str()?.into())));
    Ok((command.collect(), variables.collect()))
}

fn check(mut settings: Settings) -> Report {
    let mut report =
        Report { differences: std::mem::take(&mut settings.warnings), ..Report::default() };
    let unknown = settings.unknown.iter().map(|arg| arg.to_string_lossy());
    // Values are omitted, because they may be secrets.
    report.rejected = unknown
        .map(|arg| {
            format!("{}: unknown flag or argument", arg.split('=').next().unwrap_or_default())
        })
        .collect();
    settings.known.retain(|setting| {
        let error = parse(std::slice::from_ref(setting)).err();
        report.rejected.extend(error.clone());
        error.is_none()
    });
    // Validation stops at the first error. Drop the flag at fault to find the next one.
    loop {
        let error = match validate(&settings.known) {
            Ok((args, config, options)) => {
                check_files(&config, &options, &mut report);
                report.differences.extend(args.ignored());
                report.differences.extend(general_differences(&settings, &options));
                return report;
            }
            Err(error) => error,
        };
        let flag = error.trim_start_matches('-').split([':', ' ']).next().unwrap_or_default();
        let related: &[&str] = match flag {
            "heartbeat-interval" | "election-timeout" => {
                &["heartbeat-interval", "election-timeout"]
            }
            _ if PEER_FLAGS.contains(&flag) => &PEER_FLAGS,
            _ => &[flag],
        };
        let count = settings.known.len();
        settings.known.retain(|setting| !related.contains(&setting.flag.as_str()));
        report.rejected.push(error.clone());
        if settings.known.len() == count {
            return report;
        }
    }
}

fn parse(settings: &[Setting]) -> Result<ServeArgs, String> {
    let command = ServeArgs::augment_args(Command::new("etcd")).no_binary_name(true);
    let matches = command.try_get_matches_from(settings.iter().map(Setting::argument));
    matches.and_then(|matches| ServeArgs::from_arg_matches(&matches)).map_err(|error| {
        let text = error.to_string();
        text.lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned()
    })
}

fn validate(settings: &[Setting]) -> Result<(ServeArgs, ServerConfig, ServerOptions), String> {
    let args = parse(settings)?;
    let config = args.config();
    config.validate().map_err(|error| error.to_string())?;
    let options = args.options()?;
    Ok((args, config, options))
}

/// Loads certificates and keys. The warnings that a server would log become differences.
fn check_files(config: &ServerConfig, options: &ServerOptions, report: &mut Report) {
    let log = Arc::<Log>::default();
    let subscriber =
        tracing_subscriber::fmt().with_writer(Arc::clone(&log)).with_max_level(Level::WARN);
    let subscriber = subscriber.without_time().with_level(false).with_target(false).finish();
    let errors =
        tracing::subscriber::with_default(subscriber, || Server::check_options(config, options));
    report.rejected.extend(errors.iter().map(|error| with_causes(error)));
    let log = log.0.lock().unwrap_or_else(PoisonError::into_inner);
    report
        .differences
        .extend(String::from_utf8_lossy(&log).lines().map(|line| line.trim().to_owned()));

    let etcd_wal = options.wal_dir.as_ref().filter(|dir| {
        let mut files = fs::read_dir(dir).into_iter().flatten().flatten();
        files.any(|file| file.path().extension() == Some(OsStr::new("wal")))
    });
    let etcd_data = Some(&config.data_dir).filter(|dir| dir.join("member/snap").exists());
    for (flag, dir) in [("data-dir", etcd_data), ("wal-dir", etcd_wal)] {
        report.rejected.extend(dir.map(|dir| {
            format!(
                "--{flag}: {} contains etcd's data, which Kontiki cannot open; import the data or \
                 restore a snapshot into a new directory",
                dir.display()
            )
        }));
    }
}

/// The differences that follow from defaults, or from a feature that the configuration uses.
fn general_differences(settings: &Settings, options: &ServerOptions) -> Vec<String> {
    let all = [
        (
            options.quota_bytes.is_none(),
            "--quota-backend-bytes: the default is no quota instead of 2 GiB; a disk reserve applies",
        ),
        (
            settings.value("cors").is_none() && !options.has_no_gateway,
            "--cors: browsers from other origins are rejected by default; pass --cors='*' to allow them",
        ),
        (
            settings.value("web-page").is_none(),
            "--web-page: the client port also serves a web UI; pass --web-page=false to disable it",
        ),
        (options.jwt.is_some(), "--auth-token: a JWT stays valid when roles or other users change"),
        (
            options.client_auto_tls || options.peer_auto_tls,
            "--auto-tls, --peer-auto-tls: certificates are generated in tls/ under the data directory",
        ),
    ];
    all.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()).collect()
}

/// Collects log output.
#[derive(Default)]
struct Log(Mutex<Vec<u8>>);

impl io::Write for &Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
