//! `--config-file`: a server's settings in etcd's YAML format.
//!
//! As in etcd, a server with a configuration file ignores other flags and environment variables.

use std::{fmt, fs, path::Path};

use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, Visitor},
};
use yaml_serde::Value;

use crate::text_file;

/// Flag names and their values.
type Settings = Vec<(String, String)>;

/// The sections of etcd's file, and the prefix of the flags in each.
const GROUPS: [(&str, &str); 4] = [
    ("discovery-config", "discovery-"),
    ("client-transport-security", ""),
    ("peer-transport-security", "peer-"),
    ("socket-options", "socket-"),
];

/// The keys within sections whose flags have a different name.
const RENAMED: [(&str, &str); 4] = [
    ("allowed-cn", "client-cert-allowed-cn"),
    ("allowed-hostname", "client-cert-allowed-hostname"),
    ("peer-allowed-cn", "peer-cert-allowed-cn"),
    ("peer-allowed-hostname", "peer-cert-allowed-hostname"),
];

/// A YAML mapping in file order. Go accepts duplicate keys, which `yaml_serde::Mapping` rejects.
#[derive(Default)]
struct Entries(Vec<(Value, Value)>);

impl<'de> Deserialize<'de> for Entries {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Entries {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mapping")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = map.next_entry()? {
            self.0.retain(|(earlier, _)| *earlier != name);
            self.0.push((name, value));
        }
        Ok(self)
    }
}

/// Reads all settings of the file that have a value.
pub(super) fn read(path: &Path) -> Result<Settings, String> {
    let wrong = |why: String| format!("--config-file {}: {why}", path.display());
    let bytes = fs::read(path).map_err(|error| wrong(error.to_string()))?;
    text_file::decode(&bytes).and_then(|text| parse(&text)).map_err(wrong)
}

fn parse(text: &str) -> Result<Settings, String> {
    let parsed: Option<Entries> = yaml_serde::from_str(text).map_err(|error| {
        let tab = text.lines().position(|line| line.trim_start_matches(' ').starts_with('\t'));
        match tab {
            Some(line) => format!("line {} is indented with a tab; YAML requires spaces", line + 1),
            None => format!("invalid YAML; expected NAME: VALUE on each line: {error}"),
        }
    })?;
    let mut settings = Vec::new();
    for (name, value) in parsed.unwrap_or_default().0 {
        let name = text_of(&name)?.to_lowercase(); // Go matches keys in any case
        let group = GROUPS.iter().find(|(group, _)| *group == name);
        match (group, value) {
            (Some((_, prefix)), Value::Mapping(members)) => {
                // Only the client settings of discovery are nested further.
                let members = members.iter().flat_map(|(member, value)| match value {
                    Value::Mapping(nested) => nested.iter().collect(),
                    _ => vec![(member, value)],
                });
                for (member, value) in members.filter(|(_, value)| !value.is_mapping()) {
                    let name = format!("{prefix}{}", text_of(member)?.to_lowercase());
                    let renamed = RENAMED.iter().find(|(of, _)| *of == name).map(|it| it.1);
                    settings.push((renamed.map_or(name, str::to_owned), text_of(value)?));
                }
            }
            (_, value) => {
                let value = text_of(&value).map_err(|why| format!("{name}: {why}"))?;
                settings.push((name, value));
            }
        }
    }
    settings.retain(|(_, value)| !value.is_empty());
    // Ignoring this setting would admit clients that it was meant to exclude.
    if settings.iter().any(|(name, _)| name == "client-cert-allowed-cn") {
        return Err(
            "client-transport-security: allowed-cn is not supported; use allowed-hostname, or \
             enable authentication and create a user for each common name"
                .to_owned(),
        );
    }
    Ok(settings)
}

/// Converts a value to the syntax of its flag. A list is joined by commas.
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
    fn an_etcd_config_file_is_parsed() {
        let text = "# This is the configuration file for the etcd server.\r\n\
                    name: overridden\r\n\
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
        let parsed: Vec<_> =
            settings.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let expected = [
            "name=n1",
            "heartbeat-interval=100",
            "strict-reconfig-check=false",
            "listen-client-urls=http://a:1,http://b:1",
            "log-outputs=stderr,x",
            "initial-cluster-token=007",
            "watch-progress-notify-interval=600000000000",
            "peer-cert-file=c",
            "peer-auto-tls=false",
            "peer-cert-allowed-cn=a,b",
            "socket-reuse-port=true",
        ];
        assert_eq!(parsed, expected);
        assert_eq!(parse("").unwrap(), []);
        assert_eq!(parse("# nothing\n").unwrap(), []);
    }

    #[test]
    fn errors_name_their_cause() {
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
}
