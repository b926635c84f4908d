//! Settings that this server does not know: environment variables, etcd's and ours, and flags.
//!
//! Whoever moves from etcd brings a file of them. A variable that is not known is told of, for a
//! setting that is silently ignored is found out at the worst of times; an unknown flag stops the
//! server.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Command};

use super::ServeArgs;

/// What the variables of flags begin with.
const PREFIXES: [&str; 2] = ["ETCD_", "KONTIKI_"];

/// What else may be set, for our other commands.
const OF_CLIENTS: [&str; 4] =
    ["KONTIKI_ENDPOINTS", "KONTIKI_CACERT", "KONTIKI_CERT", "KONTIKI_KEY"];

/// Whether a flag is for programs of ours that start servers, and no setting.
pub(crate) fn is_ours_alone(long: &str) -> bool {
    long == "stop-with-stdin"
}

/// Whether a server has this flag.
pub(super) fn is_known(long: &str) -> bool {
    known().contains(&variable(long))
}

/// The settings of a file as variables.
pub(super) fn as_variables(
    settings: Vec<(String, String)>,
) -> impl Iterator<Item = (String, String)> {
    settings.into_iter().map(|(name, value)| (format!("ETCD_{}", variable(&name)), value))
}

/// Which of `variables`, names and values, this server does not know. They are ignored.
pub(super) fn unknown(variables: impl Iterator<Item = (String, String)>) -> Vec<String> {
    let known = known();
    let is_unknown = |(name, value): &(String, String)| {
        let rest = PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix));
        let is_known = rest.is_none_or(|rest| known.contains(rest));
        !is_known && !value.is_empty() && !OF_CLIENTS.contains(&&**name)
    };
    let mut unknown: Vec<String> = variables.filter(is_unknown).map(|(name, _)| name).collect();
    unknown.sort();
    unknown
}

/// What to do about the flags among `args` that this server does not know, if there are any.
pub(crate) fn advice<'a>(args: impl Iterator<Item = &'a str>) -> Option<String> {
    let known = known();
    let flags = args.filter_map(|arg| arg.strip_prefix("--")?.split('=').next());
    let unknown = flags.filter(|flag| !["", "help"].contains(flag));
    let unknown: Vec<&str> = unknown.filter(|flag| !known.contains(&variable(flag))).collect();
    (!unknown.is_empty()).then(|| {
        format!(
            "unknown flags: --{}; remove them, or see `kontiki serve --help` for the supported \
             flags",
            unknown.join(", --")
        )
    })
}

/// The flags of this server as variables, without a prefix. Old names are among them.
fn known() -> BTreeSet<String> {
    let command = ServeArgs::augment_args(Command::new("serve"));
    let names = |arg: &clap::Arg| {
        let aliases = arg.get_all_aliases().unwrap_or_default();
        arg.get_long().into_iter().chain(aliases).map(variable).collect::<Vec<_>>()
    };
    command.get_arguments().flat_map(names).collect()
}

/// Which of these flags and variables are old names, and what they are called now.
pub(super) fn renamed(given: impl Iterator<Item = String>) -> Vec<(String, String)> {
    let command = ServeArgs::augment_args(Command::new("serve"));
    let names = command.get_arguments().flat_map(|arg| {
        let aliases = arg.get_all_aliases().unwrap_or_default();
        aliases.into_iter().filter_map(|old| Some((variable(old), arg.get_long()?.to_owned())))
    });
    let names: BTreeMap<String, String> = names.collect();
    let renamed = given.filter_map(|given| {
        let bare = PREFIXES.iter().find_map(|prefix| given.strip_prefix(prefix));
        let flag = given.strip_prefix("--").and_then(|flag| flag.split('=').next());
        let new =
            names.get(&*bare.map_or_else(|| flag.map(variable), |it| Some(it.to_owned()))?)?;
        Some((flag.map_or_else(|| given.clone(), |flag| format!("--{flag}")), format!("--{new}")))
    });
    renamed.collect()
}

/// A flag as a variable, without a prefix.
fn variable(flag: &str) -> String {
    flag.replace('-', "_").to_uppercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_known_is_named() {
        let variables = [
            ("ETCD_NAME", "n1"),
            ("ETCD_INITIAL_CLUSTER_STATE", "new"),
            ("ETCD_QUOTA_BACKEND_BYTES", "10000"),
            ("ETCD_EXPERIMENTAL_MAX_LEARNERS", "2"),
            ("ETCD_NO_SUCH_THING", "1"),
            ("ETCD_PEER_TRUSTED_CA_FILE", "ca.pem"),
            ("ETCD_CLIENT_CERT_AUTH", "false"),
            ("ETCD_PEER_AUTO_TLS", "true"),
            ("ETCD_KEY_FILE", ""),
            ("ETCDCTL_API", "3"),
            ("KONTIKI_NAME", "n1"),
            ("KONTIKI_ENDPOINTS", "127.0.0.1:2379"),
            ("KONTIKI_ELECTION_TIMOUT", "200"),
            ("KONTIKI_CERT_FILE", "cert.pem"),
            ("PATH", "/bin"),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let expected = ["ETCD_NO_SUCH_THING", "KONTIKI_ELECTION_TIMOUT"];
        assert_eq!(unknown(variables.into_iter()), expected);
    }

    #[test]
    fn an_old_name_leads_to_the_new_one() {
        let given = [
            "--experimental-watch-progress-notify-interval=5s",
            "ETCD_EXPERIMENTAL_MAX_LEARNERS",
            "--name=experimental-max-learners",
            "--experimental-initial-corrupt-check",
        ];
        let renamed = renamed(given.map(str::to_owned).into_iter());
        let told: Vec<_> = renamed.iter().map(|(old, new)| format!("{old} {new}")).collect();
        assert_eq!(
            told,
            [
                "--experimental-watch-progress-notify-interval --watch-progress-notify-interval",
                "ETCD_EXPERIMENTAL_MAX_LEARNERS --max-learners",
            ]
        );
    }
}
