//! `--config-file`: a server's settings in etcd's YAML format.
//!
//! As in etcd, a server with a configuration file ignores other flags and environment variables.

mod yaml;

use std::{fs, path::Path};

use yaml::Node;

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

/// The names in the file that are not those of flags.
pub(super) fn own_keys<'a>() -> impl Iterator<Item = &'a str> {
    GROUPS.into_iter().chain(RENAMED).map(|(key, _)| key)
}

/// Reads all settings of the file that have a value. `is_flag` tells whether a name is known.
pub(super) fn read(path: &Path, is_flag: &dyn Fn(&str) -> bool) -> Result<Settings, String> {
    let wrong = |why: String| format!("--config-file {}: {why}", path.display());
    let bytes = fs::read(path).map_err(|error| wrong(error.to_string()))?;
    text_file::decode(&bytes).and_then(|text| parse(&text, is_flag)).map_err(wrong)
}

fn parse(text: &str, is_flag: &dyn Fn(&str) -> bool) -> Result<Settings, String> {
    let mut settings = Vec::new();
    for (name, value) in top_level(text)?.into_iter().flat_map(flatten_group) {
        let is_known = is_flag(&name)
            || GROUPS.iter().any(|(group, _)| *group == name)
            || RENAMED.iter().any(|(_, flag)| *flag == name);
        let text = match value.text() {
            Some(text) => text,
            None if is_known => return Err(format!("{name}: expected a string, number or list")),
            // An unknown key often holds an anchor. The caller warns about it by name.
            None => "{}".to_owned(),
        };
        settings.push((name, text));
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

fn top_level(text: &str) -> Result<Vec<(String, Node)>, String> {
    const INVALID: &str = "invalid YAML; expected NAME: VALUE on each line";
    match Node::of_first_document(text) {
        Ok(Node::Mapping(entries)) => Ok(entries),
        Ok(Node::Scalar(text)) if text.is_empty() => Ok(Vec::new()),
        Ok(_) => Err(INVALID.to_owned()),
        Err(error) => {
            let tab = text.lines().position(|line| line.trim_start_matches(' ').starts_with('\t'));
            Err(match tab {
                Some(at) => format!("line {} is indented with a tab; YAML requires spaces", at + 1),
                None => format!("{INVALID}: {error}"),
            })
        }
    }
}

/// Returns the flag names and values of a top-level entry. Go matches keys in any case.
fn flatten_group((name, value): (String, Node)) -> Vec<(String, Node)> {
    let name = name.to_lowercase();
    let (prefix, members) = match (GROUPS.iter().find(|(group, _)| *group == name), value) {
        (Some((_, prefix)), Node::Mapping(members)) => (*prefix, members),
        (_, value) => return vec![(name, value)],
    };
    // Only the client settings of discovery are nested further.
    let members = members.into_iter().flat_map(|member| match member {
        (_, Node::Mapping(mut nested)) if prefix == "discovery-" => {
            nested.retain(|(_, value)| !matches!(value, Node::Mapping(_)));
            nested
        }
        other => vec![other],
    });
    let flags = members.map(|(member, value)| {
        let name = format!("{prefix}{}", member.to_lowercase());
        let renamed = RENAMED.iter().find(|(of, _)| *of == name).map(|it| it.1);
        (renamed.map_or(name, str::to_owned), value)
    });
    flags.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Settings, String> {
        super::parse(text, &|name| !name.starts_with("x-"))
    }

    #[test]
    fn yaml_features_are_resolved_as_in_go() {
        for (text, expected) in [
            ("name: a\n---\n", "name=a"),
            ("---\nname: a\n---\nname: b\n", "name=a"),
            ("name: a\n<<: {name: b, cors: c}\ncors: d\n", "name=b cors=d"),
            ("<<: [{name: a}, {name: b, cors: c}]\n", "cors=c name=a"),
            ("x-a: &a {name: n}\nx-b: [{c: d}]\n<<: *a\n", "x-a={} x-b={} name=n"),
            ("peer-transport-security: {key-file: a, key-file: b}\n", "peer-key-file=b"),
            ("peer-transport-security: {<<: {key-file: a}}\n", "peer-key-file=a"),
            ("client-transport-security: {x-old: {key-file: a}}\n", "x-old={}"),
            ("discovery-config: {client: {endpoints: [a]}}\n", "discovery-endpoints=a"),
        ] {
            let settings = parse(text).unwrap().into_iter();
            let parsed: Vec<_> = settings.map(|(name, value)| format!("{name}={value}")).collect();
            assert_eq!(parsed.join(" "), expected, "{text:?}");
        }
    }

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
            ("<<: a\n", "`<<` must be a mapping"),
            ("name: {a: b}\n", "name: expected a string"),
            ("client-transport-security:\n  allowed-cn: [a]\n", "allowed-cn is not supported"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(why), "{text:?}: {error}");
        }
    }
}
