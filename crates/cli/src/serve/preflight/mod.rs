//! `kontiki preflight`: reports how this binary, run as `etcd`, would treat a configuration. It
//! reads files, but writes nothing and opens no connection.

mod env_file;
mod manifest;

use std::{
    ffi::{OsStr, OsString},
    fs, io,
    path::{self, Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use clap::{Args, Command, FromArgMatches as _};
use kontiki_server::{EtcdDataError, EtcdDirectory, Server, ServerConfig, ServerOptions};
use tracing::Level;

use super::{
    ServeArgs, config_file,
    settings::{Setting, Settings, Variables, environment},
};
use crate::{
    failure::{Failure, with_causes},
    program::Program,
    text_file,
};

const EXAMPLES: &str = "\
Run it on the member's host, because it reads the certificates and keys. ETCD_* variables in the
environment are included. It reports which data directory would be used, what that contains, and
whether --adopt-etcd would succeed. The exit code is 1 if any setting would be rejected, or if
--adopt-etcd would find no data. Run it in the container to check the paths of the image.

A StatefulSet is checked as its first Pod. A setting that depends on a value known only at run time,
such as $(POD_IP), is skipped with a warning unless the environment or --env-file sets the variable.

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
    /// File with NAME=VALUE lines, such as a systemd EnvironmentFile; DAEMON_ARGS adds flags
    #[arg(long, value_name = "FILE")]
    env_file: Option<PathBuf>,

    /// Kubernetes manifest with a Pod, StatefulSet, Deployment or DaemonSet that runs etcd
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
    /// What would happen to etcd's data.
    data: Vec<String>,
}

/// The configuration that was read from files.
#[derive(Debug, Default)]
struct Input {
    flags: Vec<OsString>,
    variables: Variables,
    /// The parts that could not be checked.
    warnings: Vec<String>,
    /// The program that a container runs instead of etcd, such as a shell.
    wrapper: Option<String>,
}

impl Input {
    /// Adds the file at `path`. `parse` also receives the variables that are known so far.
    fn read(
        &mut self,
        path: &Path,
        parse: fn(&str, &Variables) -> Result<Self, String>,
    ) -> Result<(), Failure> {
        let bytes = fs::read(path).map_err(|error| error.to_string());
        let parsed = bytes.and_then(|bytes| parse(&text_file::decode(&bytes)?, &self.variables));
        let file = parsed.map_err(|why| Failure::usage(format!("{}: {why}", path.display())))?;
        if file.flags.is_empty() && file.variables.is_empty() && file.wrapper.is_none() {
            self.warnings.push(no_settings(path));
        }
        self.flags.extend(file.flags);
        self.variables.extend(file.variables);
        self.warnings.extend(file.warnings);
        self.wrapper = file.wrapper;
        Ok(())
    }
}

pub(crate) fn preflight(args: &PreflightArgs, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    let mut input = Input { variables: environment(), ..Input::default() };
    if let Some(path) = &args.env_file {
        input.read(path, |text, _| env_file::parse(text))?;
    }
    if let Some(path) = &args.manifest {
        input.read(path, manifest::parse)?;
    }
    let Input { mut flags, variables, mut warnings, wrapper } = input;
    if let Some(program) = wrapper.filter(|_| args.flags.is_empty()) {
        return Err(Failure::usage(format!(
            "cannot read etcd's flags from the manifest: the container runs {program}; append `-- \
             etcd` and the flags that it passes to etcd"
        )));
    }
    let has_program = args.flags.first().is_some_and(|first| Path::new(first).ends_with("etcd"));
    flags.extend(args.flags.iter().skip(has_program.into()).cloned());
    let mut settings = Settings::gather(Program::Etcd, &flags, &variables).map_err(Failure::new)?;
    if let Some(path) = settings.value("config-file").map(Path::new)
        && config_file::read(path, &|_| false).is_ok_and(|settings| settings.is_empty())
    {
        warnings.push(no_settings(path));
    }
    if args.manifest.is_some() {
        warnings.extend(skip_unresolved(&mut settings));
    }
    let Report { rejected, differences, data } = check(settings);
    for (label, lines) in [
        ("warning", &warnings),
        ("rejected", &rejected),
        ("differs", &differences),
        ("data", &data),
    ] {
        lines.iter().try_for_each(|line| writeln!(stdout, "{label}: {line}"))?;
    }
    writeln!(stdout, "{} rejected, {} different", rejected.len(), differences.len())?;
    if rejected.is_empty() { Ok(()) } else { Err(Failure::reported()) }
}

fn no_settings(path: &Path) -> String {
    format!("{} contains no settings; check that it is the file that etcd uses", path.display())
}

/// Removes the settings that still contain a `$(NAME)` reference, and those that must agree with
/// them. Returns a warning for each.
fn skip_unresolved(settings: &mut Settings) -> Vec<String> {
    let reference = |setting: &Setting| {
        let argument = setting.argument().into_string().ok()?;
        Some(argument.split_once("$(")?.1.split_once(')')?.0.to_owned())
    };
    let is_identity = |it: &Setting| it.flag == "name" || PEER_FLAGS.contains(&it.flag.as_str());
    let of_identity = settings.known.iter().filter(|it| is_identity(it)).find_map(reference);
    let mut warnings = Vec::new();
    settings.known.retain(|setting| {
        let name =
            reference(setting).or_else(|| of_identity.clone().filter(|_| is_identity(setting)));
        warnings.extend(name.as_ref().map(|name| {
            format!("--{} was not checked; set the variable {name} to check it", setting.flag)
        }));
        name.is_none()
    });
    warnings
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
    report.rejected.append(&mut settings.rejections);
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
                // Otherwise, it was rejected or has an unresolved variable.
                if settings.value("data-dir").is_some() {
                    describe_data(&config, &options, &mut report);
                }
                check_data(&config, &options, &mut report);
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

pub(super) fn validate(
    settings: &[Setting],
) -> Result<(ServeArgs, ServerConfig, ServerOptions), String> {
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
}

/// Names the data directory and its contents.
fn describe_data(config: &ServerConfig, options: &ServerOptions, report: &mut Report) {
    let dir = path::absolute(&config.data_dir).unwrap_or_else(|_| config.data_dir.clone());
    let contents = if EtcdDirectory::new(&dir, None).awaits_adoption() {
        "etcd's data"
    } else if !config.has_data() {
        "no data"
    } else if Server::check_data_dir(&dir).is_ok() {
        "Kontiki's data"
    } else {
        "files that cannot be used"
    };
    let dir = dir.display();
    report.data.push(format!("the data directory is {dir}, and contains {contents}"));
    if options.adopts_etcd && !config.has_data() {
        report.rejected.push(format!(
            "--adopt-etcd: {dir} has no data, so there is nothing to adopt; check --data-dir and \
             its volume"
        ));
    }
}

/// Checks the data directory, and whether etcd's data in it can be adopted.
fn check_data(config: &ServerConfig, options: &ServerOptions, report: &mut Report) {
    let etcd = EtcdDirectory::new(&config.data_dir, options.wal_dir.as_deref());
    let is_adopting = options.adopts_etcd && etcd.awaits_adoption();
    if !is_adopting && let Err(error) = Server::check_data_dir(&config.data_dir) {
        report.rejected.push(with_causes(&error));
    }
    if etcd.awaits_adoption() {
        match etcd.check_adoption(options) {
            Ok(()) => report.data.push("adoption would succeed".to_owned()),
            Err(EtcdDataError::Running) => report.data.push(
                "etcd is still running; adoption would succeed after a normal stop, if the disk has \
                 space for a copy of the data"
                    .to_owned(),
            ),
            Err(error) => {
                let lines = if is_adopting { &mut report.rejected } else { &mut report.data };
                lines.push(format!("cannot adopt etcd's data: {}", with_causes(&error)));
            }
        }
    } else if let Some(dir) = options.wal_dir.as_ref().filter(|_| !config.has_data()) {
        let mut files = fs::read_dir(dir).into_iter().flatten().flatten();
        if files.any(|file| file.path().extension() == Some(OsStr::new("wal"))) {
            let dir = dir.display();
            report.rejected.push(format!(
                "--wal-dir: {dir} contains etcd's data, but --data-dir does not; check --data-dir"
            ));
        }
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
        (
            options.forces_new_cluster,
            "--force-new-cluster: takes effect only once, changes the cluster ID, and raises the revision",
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
