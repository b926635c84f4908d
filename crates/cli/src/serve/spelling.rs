//! Recognizes misspelled variables and file keys. Ignoring one, such as that of the trusted CA,
//! could silently open the server.
//!
//! Other unknown names are only reported, because Kubernetes, images and scripts set many variables
//! with the same prefixes.

use clap::{Arg, Command};

use super::{config_file, root_password, settings::PREFIXES};

/// Names that resemble a flag, but have their own meaning: those of etcd before 3.5, and the
/// `ETCD_CONF_FILE` of Bitnami's scripts.
const OF_OTHERS: [&str; 3] = ["log-output", "peer-ca-file", "conf-file"];

/// Two edits turn a name of this length into an unrelated one, as in `ETCD_NAME` and `ETCD_HOME`.
const SHORT_NAME_LEN: usize = 7;

/// Returns the variable that an unknown one is probably meant to be.
pub(super) fn intended_variable(command: &Command, variable: &str) -> Option<String> {
    let (prefix, rest) = variable.split_once('_')?;
    let name = rest.replace('_', "-").to_lowercase();
    if is_service_link(&name) {
        return None;
    }
    let passwords = root_password::VARIABLES
        .map(|variable| variable.trim_start_matches("ETCD_").replace('_', "-").to_lowercase());
    let names = flags(command).chain(passwords.iter().map(String::as_str));
    let nearest_name = nearest(&name, names);
    // `client-ca-file` is nearest to `client-crl-file`, which is not what its author wants.
    let names_ca = name.ends_with("ca-file") || name.ends_with("cacert-file");
    // etcd's images and scripts still set `ETCD_CA_FILE`, which resembles no flag.
    let is_ca = name.contains("trusted-ca")
        || (names_ca && (prefix == "KONTIKI" || nearest_name.is_some()));
    let intended = match is_ca {
        true if name.contains("peer") => "peer-trusted-ca-file",
        true => "trusted-ca-file",
        false => nearest_name?,
    };
    let prefixes = PREFIXES.map(|prefix| prefix.trim_end_matches('_'));
    let intended_prefix = nearest(prefix, prefixes.into_iter())?;
    // A name with two mistakes, or with a number as in `ETCD1_NAME`, belongs to another program.
    let is_numbered = prefix.contains(|letter: char| letter.is_ascii_digit());
    if intended_prefix != prefix && (intended != name || is_numbered) {
        return None;
    }
    let is_password = passwords.iter().any(|password| password == intended);
    let intended_prefix = if is_password { "ETCD" } else { intended_prefix };
    Some(format!("{intended_prefix}_{}", intended.replace('-', "_").to_uppercase()))
}

/// Returns the key that an unknown one in the configuration file is probably meant to be.
pub(super) fn intended_key<'a>(command: &'a Command, key: &str) -> Option<&'a str> {
    let flags = flags(command).filter(|flag| *flag != "config-file");
    nearest(&key.replace('_', "-"), flags.chain(config_file::own_keys()))
}

/// The current and former names of the flags. The hidden ones have no effect, however they are spelled.
fn flags(command: &Command) -> impl Iterator<Item = &str> {
    let visible = command.get_arguments().filter(|flag| !flag.is_hide_set());
    visible.flat_map(|flag: &Arg| {
        flag.get_long().into_iter().chain(flag.get_all_aliases().unwrap_or_default())
    })
}

/// Kubernetes sets `NAME_SERVICE_HOST`, and many variables with `_PORT`, for each Service `NAME`.
fn is_service_link(name: &str) -> bool {
    name.ends_with("service-host") || name.split('-').any(|word| word == "port")
}

/// An edit inserts, deletes or replaces a letter, or swaps two adjacent ones.
fn nearest<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    if OF_OTHERS.contains(&name) {
        return None;
    }
    let edits = known.map(|known| (strsim::osa_distance(name, known), known));
    let near =
        edits.filter(|(edits, known)| *edits <= if known.len() <= SHORT_NAME_LEN { 1 } else { 2 });
    near.min().map(|(_, known)| known)
}

#[cfg(test)]
mod tests {
    use clap::Args as _;

    use super::*;
    use crate::serve::ServeArgs;

    fn command() -> Command {
        ServeArgs::augment_args(Command::new("serve"))
    }

    #[test]
    fn a_near_miss_names_the_intended_variable() {
        let command = command();
        for (given, intended) in [
            ("KONTIKI_TRUSTED_CA_FLIE", "KONTIKI_TRUSTED_CA_FILE"),
            ("ETCD_PEER_TRUST_CA_FILE", "ETCD_PEER_TRUSTED_CA_FILE"),
            ("ETCD_CLIENT_CA_FILE", "ETCD_TRUSTED_CA_FILE"),
            ("ETCD_CACERT_FILE", "ETCD_TRUSTED_CA_FILE"),
            ("ETCD_TRUSTED_CA", "ETCD_TRUSTED_CA_FILE"),
            ("KONTIKI_CLIENT_TRUSTED_CA_FILE", "KONTIKI_TRUSTED_CA_FILE"),
            ("KONTIKI_PEER_CA_FILE", "KONTIKI_PEER_TRUSTED_CA_FILE"),
            ("ETCD_LISTEN_CLIENT_URL", "ETCD_LISTEN_CLIENT_URLS"),
            ("ETCD_DATADIR", "ETCD_DATA_DIR"),
            ("KONTIKI_NAEM", "KONTIKI_NAME"),
            ("ECTD_TRUSTED_CA_FILE", "ETCD_TRUSTED_CA_FILE"),
            ("KONTKI_DATA_DIR", "KONTIKI_DATA_DIR"),
            ("ETCD_ROOT_PASWORD", "ETCD_ROOT_PASSWORD"),
            ("KONTIKI_ROOT_PASSWORD_FILE", "ETCD_ROOT_PASSWORD_FILE"),
        ] {
            assert_eq!(intended_variable(&command, given).as_deref(), Some(intended));
        }
    }

    #[test]
    fn the_variables_of_other_programs_are_no_near_misses() {
        let command = command();
        let of_bitnami = "ETCD_BASE_DIR ETCD_BIN_DIR ETCD_CLUSTER_DOMAIN ETCD_CONF_DIR ETCD_CONF_FILE \
            ETCD_DAEMON_GROUP ETCD_DAEMON_USER ETCD_DEFAULT_CONF_DIR ETCD_DISASTER_RECOVERY \
            ETCD_INIT_SNAPSHOTS_DIR ETCD_INIT_SNAPSHOT_FILENAME ETCD_NAME_FILE \
            ETCD_NEW_MEMBERS_ENV_FILE ETCD_ON_K8S ETCD_SNAPSHOTS_DIR ETCD_SNAPSHOT_HISTORY_LIMIT \
            ETCD_START_FROM_SNAPSHOT ETCD_TMP_DIR ETCD_VOLUME_DIR";
        let of_etcd = "ETCD_CA_FILE ETCD_PEER_CA_FILE ETCD_LOG_OUTPUT ETCD_UNSUPPORTED_ARCH ETCD_VERIFY \
            ETCD_CLIENT_DEBUG ETCD_LOCK_KEY ETCD_LOCK_REV ETCD_WATCH_KEY ETCD_SNAPSHOT_CUONT \
            ETCDCTL_CERT_FILE ETCDCTL_KEY_FILE";
        let of_scripts = "ETCD_HOME ETCD_HOST ETCD_HOSTS ETCD_CERTS ETCD_CERT_DIR ETCD_LOG_DIR \
            ETCD_ARGS ETCD_OPTS ETCD_USER ETCD_VER ETCD_VERSION ETCD_IMAGE ETCD_ENDPOINTS \
            ETCD_DISCOVERY_URL ETCD_ENV_ETCD_NAME ETCD1_NAME ETCD3_DATA_DIR POD_NAME SSL_CERT_FILE \
            ROOT_PASSWORD_FILE CHECK_KONTIKI_SETTINGS PATH _";
        let ours = "KONTIKI_ENDPOINTS KONTIKI_CACERT KONTIKI_CERT KONTIKI_KEY KONTIKI_APPLY_BEFORE \
            KONTIKI_DATA KONTIKI_PAGE_DIR KONTIKI_SEED KONTIKI_MUTANT KONTIKI_CI_PORT \
            KONTIKI_REBUILD KONTIKI_RESTORE KONTIKI_ADMIN_ENDPOINTS KONTIKI_ADMIN_TOKEN";
        for variable in [of_bitnami, of_etcd, of_scripts, ours].join(" ").split_whitespace() {
            assert_eq!(intended_variable(&command, variable), None, "{variable}");
        }
    }

    #[test]
    fn no_service_link_is_a_near_miss_and_no_flag_is_a_service_link() {
        let command = command();
        for flag in flags(&command) {
            assert!(!is_service_link(flag), "{flag}");
        }
        for service in ["KONTIKI", "ETCD", "ETCD_CLIENT", "ETCD_LOG", "KONTIKI_ARCHIVE"] {
            for suffix in ["SERVICE_HOST", "SERVICE_PORT_PEER", "PORT", "PORT_2379_TCP_ADDR"] {
                assert_eq!(intended_variable(&command, &format!("{service}_{suffix}")), None);
            }
        }
    }

    #[test]
    fn a_near_miss_names_the_intended_key() {
        let command = command();
        for (given, intended) in [
            ("trusted-ca-flie", Some("trusted-ca-file")),
            ("peer_trusted_ca_file", Some("peer-trusted-ca-file")),
            ("client-transport-securty", Some("client-transport-security")),
            ("peer-alowed-cn", Some("peer-allowed-cn")),
            ("config-file", None),
            ("log-output", None),
            ("x-defaults", None),
        ] {
            assert_eq!(intended_key(&command, given), intended, "{given}");
        }
    }
}
