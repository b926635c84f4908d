//! `--config-file`: the settings of a server as YAML, in the form of etcd's file.
//!
//! As in etcd, a server that is given one looks at no other flag and no variable.

use std::{
    ffi::{OsStr, OsString},
    fs,
    path::{Path, PathBuf},
};

use yaml_serde::{Mapping, Value};

use super::variables;
use crate::text_file;

/// Names and values, as flags have them.
pub(super) type Settings = Vec<(String, String)>;

/// What etcd groups in its file, and what the flags in it begin with.
const GROUPS: [(&str, &str); 3] = [
    ("client-transport-security", ""),
    ("peer-transport-security", "peer-"),
    ("socket-options", "socket-"),
];

/// Members of groups whose flags are called otherwise.
const RENAMED: [(&str, &str); 4] = [
    ("allowed-cn", "client-cert-allowed-cn"),
    ("allowed-hostname", "client-cert-allowed-hostname"),
    ("peer-allowed-cn", "peer-cert-allowed-cn"),
    ("peer-allowed-hostname", "peer-cert-allowed-hostname"),
];

/// Times, which are numbers of nanoseconds in the file.
const TIMES: [&str; 5] = [
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
];

/// The command line of `serve` with the settings of the file that it names, and the file. `None` if
/// it names none.
///
/// # Errors
///
/// What is wrong with the file.
pub(crate) fn expanded(
    args: &[OsString],
    variable: Option<OsString>,
) -> Result<Option<(Vec<OsString>, PathBuf)>, String> {
    let (program, given) = args.split_at(2.min(args.len()));
    let Some(path) = named(given).or(variable).map(PathBuf::from) else { return Ok(None) };
    let mut expanded = program.to_vec();
    let own = given.iter().filter(|arg| {
        let long = arg.to_str().and_then(|arg| arg.strip_prefix("--"));
        long.is_some_and(|long| variables::is_ours_alone(long) || long == "help")
    });
    expanded.extend(own.cloned());
    let mut flag = OsString::from("--config-file=");
    flag.push(&path);
    expanded.push(flag);
    for (name, value) in read(&path)? {
        if variables::is_known(&name) && name != "config-file" {
            expanded.push(format!("--{name}={value}").into());
        }
    }
    Ok(Some((expanded, path)))
}

fn named(args: &[OsString]) -> Option<OsString> {
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let Some(rest) = arg.as_encoded_bytes().strip_prefix(b"--config-file") else { continue };
        match rest {
            [] => return args.next().cloned(),
            [b'=', ..] => {
                let arg = arg.to_str()?;
                return arg.split_once('=').map(|(_, path)| OsStr::new(path).to_owned());
            }
            _ => {}
        }
    }
    None
}

/// All settings of the file that say something.
pub(super) fn read(path: &Path) -> Result<Settings, String> {
    let wrong = |why: String| format!("--config-file {}: {why}", path.display());
    let bytes = fs::read(path).map_err(|error| wrong(error.to_string()))?;
    text_file::decode(&bytes).and_then(|text| parse(&text)).map_err(wrong)
}

fn parse(text: &str) -> Result<Settings, String> {
    let parsed: Option<Mapping> = yaml_serde::from_str(text).map_err(|error| {
        let tab = text.lines().position(|line| line.trim_start_matches(' ').starts_with('\t'));
        match tab {
            Some(line) => format!("line {} is indented with a tab; YAML requires spaces", line + 1),
            None => format!("invalid YAML; expected NAME: VALUE on each line: {error}"),
        }
    })?;
    let mut settings = Vec::new();
    for (name, value) in parsed.unwrap_or_default() {
        let name = text_of(&name)?;
        let group = GROUPS.iter().find(|(group, _)| *group == name);
        match (group, value) {
            (Some((_, prefix)), Value::Mapping(members)) => {
                for (member, value) in members {
                    let name = format!("{prefix}{}", text_of(&member)?);
                    let renamed = RENAMED.iter().find(|(of, _)| *of == name).map(|it| it.1);
                    settings.push((renamed.map_or(name, str::to_owned), text_of(&value)?));
                }
            }
            (_, Value::Number(number)) if TIMES.contains(&&*name) => {
                settings.push((name, format!("{number}ns")));
            }
            (_, value) => {
                let value = text_of(&value).map_err(|why| format!("{name}: {why}"))?;
                settings.push((name, value));
            }
        }
    }
    settings.retain(|(_, value)| !value.is_empty());
    // Passed over, it would let in clients that were to be kept out.
    if settings.iter().any(|(name, _)| name == "client-cert-allowed-cn") {
        return Err(
            "client-transport-security: allowed-cn is not supported; use allowed-hostname, or \
             enable authentication and create a user for each common name"
                .to_owned(),
        );
    }
    Ok(settings)
}

/// A value as its flag has it. A list is joined by commas.
fn text_of(value: &Value) -> Result<String, String> {
    match value {
        Value::Null => Ok(String::new()),
        Value::Bool(is_so) => Ok(is_so.to_string()),
        Value::Number(number) => Ok(number.to_string()),
        Value::String(text) => Ok(text.clone()),
        Value::Sequence(items) => {
            let items: Result<Vec<_>, _> = items.iter().map(text_of).collect();
            Ok(items?.join(","))
        }
        _ => Err("expected a string, number or list".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_of_an_etcd_is_understood() {
        let text = "# This is the configuration file for the etcd server.\r\n\
                    name: 'n1'\r\n\
                    data-dir:\r\n\
                    heartbeat-interval: 100\r\n\
                    strict-reconfig-check: false\r\n\
                    listen-client-urls: http://a:1,http://b:1\r\n\
                    log-outputs: [stderr, x]\r\n\
                    initial-cluster-token: 007\r\n\
                    watch-progress-notify-interval: 600000000000\r\n\
                    peer-transport-security:\r\n  cert-file: c\r\n  auto-tls: false\r\n  \
                    allowed-cn: [a, b]\r\n\
                    socket-options:\r\n  reuse-port: true\r\n";
        let settings = parse(text).unwrap();
        let told: Vec<_> = settings.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let expected = [
            "name=n1",
            "heartbeat-interval=100",
            "strict-reconfig-check=false",
            "listen-client-urls=http://a:1,http://b:1",
            "log-outputs=stderr,x",
            "initial-cluster-token=007",
            "watch-progress-notify-interval=600000000000ns",
            "peer-cert-file=c",
            "peer-auto-tls=false",
            "peer-cert-allowed-cn=a,b",
            "socket-reuse-port=true",
        ];
        assert_eq!(told, expected);
        assert_eq!(parse("").unwrap(), []);
        assert_eq!(parse("# nothing\n").unwrap(), []);
    }

    #[test]
    fn what_is_wrong_is_named() {
        for (text, why) in [
            (
                "name: a\npeer-transport-security:\n\tcert-file: c\n",
                "line 3 is indented with a tab",
            ),
            ("just words\n", "NAME: VALUE"),
            ("name=n1\ndata-dir=x\n", "NAME: VALUE"),
            ("name: {a: b}\n", "name: expected a string"),
            ("client-transport-security:\n  allowed-cn: [a]\n", "allowed-cn is not supported"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(why), "{text:?}: {error}");
        }
    }

    #[test]
    fn only_the_file_counts() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.yml");
        fs::write(&path, "name: a\nno-such-thing: /x\n").unwrap();
        let path = path.to_str().unwrap();
        for flag in [&["--config-file", path][..], &[&*format!("--config-file={path}")]] {
            let args: Vec<OsString> =
                ["kontiki", "serve", "--name=b"].iter().chain(flag).map(OsString::from).collect();
            let (expanded, _) = expanded(&args, None).unwrap().unwrap();
            let expected = ["kontiki", "serve", &format!("--config-file={path}"), "--name=a"];
            assert_eq!(expanded, expected);
        }
        let args = ["kontiki", "serve"].map(OsString::from);
        assert!(expanded(&args, None).unwrap().is_none());
        assert!(expanded(&args, Some("/no/where".into())).unwrap_err().contains("/no/where"));
    }
}
