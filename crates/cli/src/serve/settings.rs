//! Gathers a server's settings from flags, environment variables or a configuration file, and turns
//! them into one canonical command line.
//!
//! A flag overrides `KONTIKI_NAME`, which overrides `ETCD_NAME`. As in etcd, a configuration file
//! replaces both.

use std::{
    collections::BTreeMap,
    env,
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use clap::{
    Arg, Args as _, Command,
    error::{ContextKind, ContextValue, ErrorKind},
};
use kontiki_server::EtcdDirectory;

use super::{
    ServeArgs, config_file,
    default_dir::{self, DefaultDirs},
    image::{self, Container, Exposure},
    root_password, spelling,
    values::{self, Parsed, Syntax},
};
use crate::program::Program;

/// The prefixes of the variables, in order of precedence.
pub(super) const PREFIXES: [&str; 2] = ["KONTIKI_", "ETCD_"];

/// The variables of other commands.
const OF_CLIENTS: [&str; 6] = [
    "KONTIKI_ENDPOINTS",
    "KONTIKI_CACERT",
    "KONTIKI_CERT",
    "KONTIKI_KEY",
    "KONTIKI_USER",
    "KONTIKI_PASSWORD",
];

/// The flags that a supervisor sets, which a configuration file does not replace.
const OF_SUPERVISOR: [&str; 4] = ["adopt-etcd", "config-file", "health-socket", "stop-with-stdin"];

/// The flags with the URLs that serve the API.
const CLIENT_LISTENERS: [&str; 2] = ["listen-client-urls", "listen-client-http-urls"];

pub(crate) type Variables = BTreeMap<String, OsString>;

/// The environment of this process.
pub(crate) fn environment() -> Variables {
    env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value))).collect()
}

/// One flag and its value.
#[derive(Clone, Debug)]
pub(super) struct Setting {
    /// The current name, without dashes.
    pub(super) flag: String,
    /// `None` if it takes no value, or the value is missing.
    value: Option<OsString>,
    /// The flag or variable as it was written.
    written: String,
}

impl Setting {
    pub(super) fn argument(&self) -> OsString {
        let mut argument = OsString::from(format!("--{}", self.flag));
        argument.extend(self.value.iter().flat_map(|value| [OsStr::new("="), value]));
        argument
    }

    /// Whether it is the default that the image sets with this variable.
    fn is_from(&self, (variable, value): (&str, &str)) -> bool {
        self.written == variable && self.value.as_ref().is_some_and(|set| set == value)
    }
}

/// The settings of a server, before validation.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    pub(super) known: Vec<Setting>,
    /// The arguments that are not flags of the server, such as `--help`.
    pub(super) unknown: Vec<OsString>,
    pub(crate) warnings: Vec<String>,
    /// The mistakes that must stop a server, but not `--help` or a preflight check.
    pub(super) rejections: Vec<String>,
    pub(crate) exposure: Exposure,
    file: Option<PathBuf>,
}

impl Settings {
    /// # Errors
    ///
    /// Fails if the configuration file cannot be read, or the data directory is ambiguous.
    pub(crate) fn gather(
        program: Program,
        args: &[OsString],
        variables: &Variables,
    ) -> Result<Self, String> {
        let command = ServeArgs::augment_args(Command::new("serve"));
        let mut settings = Self::default();
        settings.read_flags(&command, program, args);
        settings.read_variables(&command, variables);
        let file = settings.value("config-file").filter(|path| !path.is_empty());
        if let Some(path) = file.map(PathBuf::from) {
            settings.known.retain(|setting| OF_SUPERVISOR.contains(&setting.flag.as_str()));
            settings.unknown.retain(|arg| is_help(arg));
            settings.warnings.clear();
            settings.rejections.clear();
            settings.check_variables_beside_file(&command, variables);
            for (name, value) in config_file::read(&path, &|it| find(&command, it).is_some())? {
                match find(&command, &name).filter(|_| name != "config-file") {
                    Some(flag) => {
                        settings.add(flag, &name, format!("--{name}"), Some(value.into()));
                    }
                    None => {
                        let intended = spelling::intended_key(&command, &name);
                        settings.note_unknown(&name, intended);
                    }
                }
            }
            settings.file = Some(path);
        }
        settings.canonicalize(&command, program);
        let container = Container::detect(variables);
        if !settings.unknown.iter().any(|arg| is_help(arg)) {
            settings.find_data_dir(program, container.as_ref())?;
        }
        if let Some(container) = &container {
            settings.find_wal_dir(container);
            settings.expose(Exposure::of(variables));
        }
        if settings.is_set("enable-v2") && settings.would_adopt(program) {
            let why = "--adopt-etcd drops the keys of the v2 API; remove enable-v2 once no client needs them";
            return Err(why.to_owned());
        }
        if program == Program::Etcd {
            settings.add_etcd_defaults();
        } else {
            // etcd starts with these settings, and its templates rely on that.
            settings.check_client_certificates();
        }
        Ok(settings)
    }

    /// Fails if a setting is misspelled, or would silently leave the server open.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.rejections.is_empty() { Ok(()) } else { Err(self.rejections.join("\n")) }
    }

    /// The arguments of `serve`.
    pub(crate) fn arguments(&self) -> Vec<OsString> {
        self.unknown.iter().cloned().chain(self.known.iter().map(Setting::argument)).collect()
    }

    pub(super) fn value(&self, flag: &str) -> Option<&OsStr> {
        self.known.iter().rfind(|setting| setting.flag == flag)?.value.as_deref()
    }

    fn is_set(&self, switch: &str) -> bool {
        self.value(switch).is_some_and(|value| value == "true")
    }

    /// Returns notes on a parse error: where the value came from, and all unknown flags.
    pub(crate) fn explain(&self, error: &clap::Error) -> Option<String> {
        if error.kind() == ErrorKind::UnknownArgument {
            let flags = self.unknown.iter().filter_map(|arg| arg.to_str()?.split('=').next());
            let flags: Vec<&str> =
                flags.filter(|it| it.starts_with("--") && *it != "--help").collect();
            return (!flags.is_empty()).then(|| {
                format!(
                    "unknown flags: {}; remove them, or see `kontiki serve --help` for the \
                     supported flags",
                    flags.join(", ")
                )
            });
        }
        let ContextValue::String(usage) = error.get(ContextKind::InvalidArg)? else { return None };
        if let Some(file) = &self.file {
            return Some(format!("the settings were read from {}", file.display()));
        }
        let flag = usage.strip_prefix("--")?.split([' ', '=', '[']).next()?;
        let written = &self.known.iter().find(|setting| setting.flag == flag)?.written;
        (!written.starts_with('-'))
            .then(|| format!("the value was read from the environment variable {written}"))
    }

    fn add(&mut self, flag: &Arg, name: &str, written: String, value: Option<OsString>) {
        let flag = flag.get_long().unwrap_or_default().to_owned();
        if flag != name {
            let warning = "is deprecated and may be removed in a future release";
            self.warnings.push(format!("{written} {warning}; use --{flag}"));
        }
        self.known.push(Setting { flag, value, written });
    }

    /// Reads flags like Go's `flag` package: with one dash or two.
    fn read_flags(&mut self, command: &Command, program: Program, args: &[OsString]) {
        let mut args = args.iter().peekable();
        while let Some(arg) = args.next() {
            let bytes = arg.as_bytes();
            let rest = bytes.strip_prefix(b"--").or_else(|| bytes.strip_prefix(b"-"));
            let Some(rest) = rest.filter(|rest| 1 < rest.len()) else {
                self.unknown.push(arg.clone());
                continue;
            };
            let mut parts = rest.splitn(2, |byte| *byte == b'=').map(OsStr::from_bytes);
            let name = parts.next().unwrap_or_default().to_string_lossy();
            let Some(flag) = find(command, &name) else {
                self.unknown
                    .push([OsStr::new("--"), OsStr::from_bytes(rest)].into_iter().collect());
                continue;
            };
            let value = match parts.next() {
                Some(value) => Some(value.to_owned()),
                None if flag.is_require_equals_set() => Some("true".into()),
                None if !flag.get_action().takes_values() => None,
                // Another flag in its place usually means that a shell variable was empty.
                None => args.next_if(|next| !next.as_bytes().starts_with(b"--")).cloned(),
            };
            // The last occurrence wins. Only `kontiki serve` concatenates lists.
            if program == Program::Etcd || flag.get_value_delimiter().is_none() {
                self.known.retain(|earlier| Some(earlier.flag.as_str()) != flag.get_long());
            }
            self.add(flag, &name, format!("--{name}"), value);
        }
    }

    /// As in etcd, an empty variable is not set.
    fn read_variables(&mut self, command: &Command, variables: &Variables) {
        let variables = || variables.iter().filter(|(_, value)| !value.is_empty());
        for (variable, _) in variables() {
            self.check_variable(command, variable);
        }
        for prefix in PREFIXES {
            let mut found = Vec::new();
            for (variable, value) in variables().filter(|(name, _)| name.starts_with(prefix)) {
                let known = flag_of(command, variable);
                found.extend(known.map(|(flag, name)| (flag, name, variable, value)));
            }
            // The current name of a flag overrides its former one.
            found.sort_by_key(|(flag, name, ..)| flag.get_long() != Some(name));
            for (flag, name, variable, value) in found {
                // An empty flag must not hide a variable such as the trusted CA.
                let is_flag = |it: &Setting| Some(it.flag.as_str()) == flag.get_long();
                self.known.retain(|it| !is_flag(it) || it.value.as_deref() != Some(OsStr::new("")));
                if !self.known.iter().any(is_flag) {
                    self.add(flag, &name, variable.clone(), Some(value.clone()));
                }
            }
        }
    }

    /// Reports a variable that looks like a setting, but is none. Only flags have been read so far.
    fn check_variable(&mut self, command: &Command, variable: &str) {
        if flag_of(command, variable).is_some()
            || root_password::VARIABLES.contains(&variable)
            || OF_CLIENTS.contains(&variable)
        {
            return;
        }
        // A flag would override the intended variable too. A script may have derived it from this one.
        let is_overridden = |intended: &String| {
            let flag = flag_of(command, intended).and_then(|(flag, _)| flag.get_long());
            flag.and_then(|flag| self.value(flag)).is_some_and(|value| !value.is_empty())
        };
        let intended = spelling::intended_variable(command, variable);
        let intended = intended.filter(|intended| !is_overridden(intended));
        if intended.is_some() || PREFIXES.iter().any(|prefix| variable.starts_with(prefix)) {
            self.note_unknown(variable, intended.as_deref());
        }
    }

    /// Rejects misspellings of the few variables that a configuration file does not replace.
    fn check_variables_beside_file(&mut self, command: &Command, variables: &Variables) {
        let applies = |name: &str| {
            let flag = flag_of(command, name).and_then(|(flag, _)| flag.get_long());
            root_password::VARIABLES.contains(&name)
                || flag.is_some_and(|flag| OF_SUPERVISOR.contains(&flag))
        };
        for (variable, _) in variables.iter().filter(|(_, value)| !value.is_empty()) {
            if spelling::intended_variable(command, variable).is_some_and(|name| applies(&name)) {
                self.check_variable(command, variable);
            }
        }
    }

    fn note_unknown(&mut self, name: &str, intended: Option<&str>) {
        match intended {
            Some(intended) => self.rejections.push(format!(
                "unknown setting {name} looks like a misspelling of {intended}; correct or remove it"
            )),
            None => self.warnings.push(format!("ignoring unknown setting {name}")),
        }
    }

    /// `--trusted-ca-file` implies `--client-cert-auth`, which only a TLS listener can enforce.
    fn check_client_certificates(&mut self) {
        let is_requested = self.value("trusted-ca-file").is_some()
            && self.value("client-cert-auth").is_none_or(|value| value == "true");
        let has_tls = self
            .known
            .iter()
            .filter(|setting| CLIENT_LISTENERS.contains(&setting.flag.as_str()))
            .filter_map(|setting| setting.value.as_ref()?.to_str())
            .flat_map(|urls| urls.split(','))
            .any(|url| kontiki_server::Url::parse(url).is_tls());
        if is_requested && !has_tls {
            self.rejections.push(
                "--client-cert-auth, which --trusted-ca-file implies, requires an https:// URL in \
                 --listen-client-urls; change the URL, or pass --client-cert-auth=false to serve \
                 clients without certificates"
                    .to_owned(),
            );
        }
    }

    fn canonicalize(&mut self, command: &Command, program: Program) {
        let is_yaml = self.file.is_some();
        let syntax = Syntax { is_yaml, has_octal: program == Program::Etcd };
        self.known.retain_mut(|setting| {
            let text = setting.value.as_ref().and_then(|value| value.to_str());
            let Some((flag, text)) = find(command, &setting.flag).zip(text) else { return true };
            setting.value = Some(match values::parse(flag, text, syntax) {
                Parsed::Default => return false,
                Parsed::Value(value) => value.into(),
                Parsed::Adjusted(value) => {
                    let written = &setting.written;
                    self.warnings.push(format!("{written} {text} is out of range; using {value}"));
                    value.into()
                }
            });
            true
        });
    }

    /// Selects existing data or a volume in another directory, unless the user has chosen one.
    fn find_data_dir(
        &mut self,
        program: Program,
        container: Option<&Container>,
    ) -> Result<(), String> {
        let name = self.value("name").map_or("default".into(), OsStr::to_string_lossy);
        let own = self.value("data-dir").map_or_else(|| program.data_dir(&name), PathBuf::from);
        let given = self.known.iter().find(|setting| setting.flag == "data-dir");
        let is_default = given.is_none_or(|setting| setting.is_from(image::DATA_DIR));
        let dirs = match container {
            _ if is_default => DefaultDirs::of_default(own, &name, container),
            Some(container) if own.is_relative() && self.value("data-dir").is_some() => {
                DefaultDirs::of_relative(own, container)
            }
            _ => return Ok(()),
        };
        if let Some(dir) = dirs.choose(self.is_set("adopt-etcd"), &mut self.warnings)? {
            self.replace("data-dir", dir);
        }
        Ok(())
    }

    fn find_wal_dir(&mut self, container: &Container) {
        let given = self.value("wal-dir").filter(|dir| !dir.is_empty()).map(Path::new);
        let relative = given.filter(|dir| dir.is_relative());
        if let Some(dir) = relative.and_then(|dir| default_dir::wal_dir_of_etcd(dir, container)) {
            self.replace("wal-dir", dir);
        }
    }

    /// Listens on all addresses if `exposure` selects that, unless the user has chosen the URLs.
    fn expose(&mut self, exposure: Exposure) {
        let is_chosen = self.file.is_some() || self.value("listen-client-urls").is_some();
        if exposure != Exposure::Localhost && !is_chosen {
            self.exposure = exposure;
            self.add_default("listen-client-urls", "http://0.0.0.0:2379".into());
            self.add_default("advertise-client-urls", "http://localhost:2379".into());
        }
    }

    fn add_default(&mut self, flag: &str, value: OsString) {
        if self.known.iter().all(|setting| setting.flag != flag) {
            let written = format!("--{flag}");
            self.known.push(Setting { flag: flag.to_owned(), value: Some(value), written });
        }
    }

    fn replace(&mut self, flag: &str, dir: PathBuf) {
        self.known.retain(|setting| setting.flag != flag);
        let written = format!("--{flag}");
        self.known.push(Setting { flag: flag.to_owned(), value: Some(dir.into()), written });
    }

    fn would_adopt(&self, program: Program) -> bool {
        let name = self.value("name").map_or("default".into(), OsStr::to_string_lossy);
        let dir = self.value("data-dir").map_or_else(|| program.data_dir(&name), PathBuf::from);
        self.is_set("adopt-etcd") && EtcdDirectory::new(&dir, None).awaits_adoption()
    }

    fn add_etcd_defaults(&mut self) {
        // Old templates still set it, and etcd 3.6 ignores the variable.
        if self.is_set("enable-v2") {
            self.known.retain(|setting| setting.flag != "enable-v2");
            self.warnings.push("ignoring enable-v2: the v2 API is not supported".to_owned());
        }
        let name = self.value("name").map_or("default".into(), OsStr::to_string_lossy);
        let data_dir = Program::Etcd.data_dir(&name).into_os_string();
        for (flag, value) in [
            ("data-dir", data_dir),
            ("allow-passwordless-root", "true".into()),
            ("client-cert-auth", "false".into()),
            ("etcd-member-ids", "true".into()),
            ("metrics", "basic".into()),
        ] {
            self.add_default(flag, value);
        }
    }
}

/// Finds a flag by its current or former name.
fn find<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|flag| {
        flag.get_long() == Some(name)
            || flag.get_all_aliases().is_some_and(|all| all.contains(&name))
    })
}

/// Returns the flag that a variable sets, and the name under which it does.
fn flag_of<'a>(command: &'a Command, variable: &str) -> Option<(&'a Arg, String)> {
    let rest = PREFIXES.iter().find_map(|prefix| variable.strip_prefix(prefix))?;
    let name = rest.replace('_', "-").to_lowercase();
    let flag = find(command, &name).filter(|flag| flag.get_action().takes_values())?;
    Some((flag, name))
}

fn is_help(arg: &OsStr) -> bool {
    arg == "--help" || arg == "-h"
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn settings(program: Program, line: &str, variables: &[(&str, &str)]) -> Settings {
        let args: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
        let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), value.into()));
        Settings::gather(program, &args, &variables.collect()).unwrap()
    }

    fn gather(program: Program, line: &str, variables: &[(&str, &str)]) -> (String, Vec<String>) {
        let settings = settings(program, line, variables);
        (settings.arguments().join(OsStr::new(" ")).into_string().unwrap(), settings.warnings)
    }

    #[test]
    fn flags_are_parsed_as_in_go() {
        for (given, expected) in [
            ("-name n1 -data-dir=/d --max-wals -1", "--name=n1 --data-dir=/d --max-wals=-1"),
            ("--name=a --name=b --cors=x --cors=y", "--name=b --cors=x --cors=y"),
            ("--auto-tls --force-new-cluster=False", "--auto-tls=true --force-new-cluster=false"),
            ("--auto-tls=yes --log-level=INFO", "--auto-tls=yes --log-level=info"),
            ("--cert-file= --max-txn-ops=0 --warning-apply-duration=0s", ""),
            (
                "--max-request-bytes=0x100 --heartbeat-interval=010",
                "--max-request-bytes=256 --heartbeat-interval=10",
            ),
            (
                "--grpc-keepalive-interval=-1s --grpc-keepalive-timeout=7",
                "--grpc-keepalive-interval=0ns --grpc-keepalive-timeout=7s",
            ),
            ("--name --bogus=1 -h", "--bogus=1 -h --name"),
        ] {
            assert_eq!(gather(Program::Kontiki, given, &[]).0, expected);
        }
    }

    #[test]
    fn etcd_mode_uses_etcds_defaults() {
        assert_eq!(
            gather(Program::Etcd, "--name=a --cors=x --cors=y --heartbeat-interval=010", &[]).0,
            "--name=a --cors=y --heartbeat-interval=8 --data-dir=a.etcd \
             --allow-passwordless-root=true --client-cert-auth=false --etcd-member-ids=true \
             --metrics=basic"
        );
    }

    #[test]
    fn flags_override_variables_and_unknown_variables_are_reported() {
        let variables = [
            ("ETCD_NAME", "etcd"),
            ("KONTIKI_NAME", "kontiki"),
            ("ETCD_CERT_FILE", "server.crt"),
            ("ETCD_KEY_FILE", ""),
            ("ETCD_PEER_AUTO_TLS", "True"),
            ("ETCD_EXPERIMENTAL_MAX_LEARNERS", "2"),
            ("ETCD_BCRYPT_COST", "99"),
            ("ETCD_NO_SUCH_THING", "1"),
            ("ETCDCTL_API", "3"),
            ("KONTIKI_ENDPOINTS", "127.0.0.1:2379"),
            ("KONTIKI_USER", "root"),
            ("KONTIKI_PASSWORD", "secret"),
        ];
        let (arguments, warnings) = gather(Program::Kontiki, "--cert-file=", &variables);
        assert_eq!(
            arguments,
            "--name=kontiki --bcrypt-cost=10 --cert-file=server.crt --peer-auto-tls=true --max-learners=2"
        );
        let expected = [
            "ignoring unknown setting ETCD_NO_SUCH_THING",
            "ETCD_EXPERIMENTAL_MAX_LEARNERS is deprecated and may be removed in a future release; \
             use --max-learners",
            "ETCD_BCRYPT_COST 99 is out of range; using 10",
        ];
        assert_eq!(warnings, expected);
    }

    #[test]
    fn only_bitnamis_variables_make_the_image_listen_on_all_addresses() {
        let password = ("ETCD_ROOT_PASSWORD", "secret");
        let open = ("ALLOW_NONE_AUTHENTICATION", "Yes");
        let chosen = ("ETCD_LISTEN_CLIENT_URLS", "http://10.0.0.1:1");
        let all = Some("http://0.0.0.0:2379");
        for (variables, exposure, urls) in [
            (&[][..], Exposure::Localhost, None),
            (&[(open.0, "no"), (password.0, "")], Exposure::Localhost, None),
            (&[password], Exposure::Authenticated, all),
            (&[("ETCD_ROOT_PASSWORD_FILE", "f"), (chosen.0, "")], Exposure::Authenticated, all),
            (&[open], Exposure::Open, all),
            (&[open, password], Exposure::Open, all),
            (&[password, chosen], Exposure::Localhost, Some(chosen.1)),
        ] {
            let in_image = [variables, &[image::DATA_DIR]].concat();
            let settings = settings(Program::Kontiki, "--data-dir=/d", &in_image);
            assert_eq!(settings.exposure, exposure, "{variables:?}");
            assert_eq!(settings.value("listen-client-urls"), urls.map(OsStr::new), "{variables:?}");
        }
        assert_eq!(gather(Program::Kontiki, "", &[open, password]).0, "", "outside the image");
    }

    #[test]
    fn a_misspelled_variable_is_rejected_unless_it_could_have_no_effect() {
        for (line, value, is_rejected) in [
            ("", "/d", true),
            ("--data-dir=", "/d", true),
            ("--data-dir=/d", "/d", false),
            ("--config-file=/dev/null", "/d", false),
            ("", "", false),
        ] {
            let variables = [("ETCD_DATA_DIR", "/default"), ("ETCD_DATADIR", value)];
            let checked = settings(Program::Kontiki, line, &variables).check();
            assert_eq!(checked.is_err(), is_rejected, "{line} {value}");
        }
    }

    #[test]
    fn a_file_does_not_hide_the_misspelling_of_a_variable_that_still_applies() {
        for (variable, is_rejected) in [
            ("ETCD_ROOT_PASWORD", true),
            ("KONTIKI_ADOPT_ETDC", true),
            ("ETCD_ROOT_PASSWORD", false),
            ("KONTIKI_ADOPT_ETCD", false),
        ] {
            let found =
                settings(Program::Kontiki, "--config-file=/dev/null", &[(variable, "true")]);
            assert_eq!(found.check().is_err(), is_rejected, "{variable}");
        }
    }

    #[test]
    fn client_certificates_require_a_tls_listener_except_under_the_name_etcd() {
        for (flags, is_rejected) in [
            ("", true),
            ("--client-cert-auth", true),
            ("--listen-peer-urls=https://a:1 --listen-metrics-urls=https://a:2", true),
            ("--advertise-client-urls=https://a:1", true),
            ("--client-cert-auth=false", false),
            ("--listen-client-urls=http://a:1,https://a:2", false),
            ("--listen-client-urls=unixs://a --listen-client-urls=http://a:1", false),
            ("--listen-client-http-urls=https://a:1", false),
        ] {
            let line = format!("--trusted-ca-file=ca.crt {flags}");
            assert_eq!(
                settings(Program::Kontiki, &line, &[]).check().is_err(),
                is_rejected,
                "{line}"
            );
            assert_eq!(settings(Program::Etcd, &line, &[]).check(), Ok(()), "{line}");
        }
    }

    #[test]
    fn a_file_replaces_flags_and_variables() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.yml");
        let text = "auto-tls: yes\nquota-backend-bytes: 8.589934592e+09\nno-such-thing: x\n\
                    experimental-watch-progress-notify-interval: 5000000000\n";
        fs::write(&path, text).unwrap();
        let flag = format!("--config-file={}", path.display());
        let variables = [("ETCD_NAME", "b"), ("KONTIKI_HEALTH_SOCKET", "s")];
        let (arguments, warnings) =
            gather(Program::Kontiki, &format!("--cors=x {flag}"), &variables);
        let expected = "--health-socket=s --auto-tls=true --quota-backend-bytes=8589934592 \
                        --watch-progress-notify-interval=5s";
        assert_eq!(arguments, format!("{flag} {expected}"));
        assert_eq!(warnings[0], "ignoring unknown setting no-such-thing");
    }
}
