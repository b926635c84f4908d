//! The help that clap cannot generate: grouped commands, a short list of flags, and pointers.

use std::fmt::Write as _;

use clap::Command;

const GROUPS: [(&str, &[&str]); 8] = [
    ("Run a server", &["dev", "serve", "preflight", "health"]),
    ("Keys", &["put", "get", "del", "txn", "watch", "lease", "lock", "elect"]),
    (
        "Cluster",
        &[
            "status",
            "members",
            "safe-to-stop",
            "move-leader",
            "top",
            "endpoint",
            "alarm",
            "compact",
            "defrag",
            "downgrade",
        ],
    ),
    ("Backup and migration", &["snapshot", "archive", "undo", "rebuild", "import", "make-mirror"]),
    ("Access control", &["auth", "user", "role"]),
    ("Embedded clusters", &["admin"]),
    ("Testing", &["bench", "check", "sim", "labs"]),
    ("Other", &["completion", "version"]),
];

const HELP_ABOUT: &str = "Print this list, or the help of a command";

/// Replaces the flat list of commands with one under headings.
pub(crate) fn with_grouped_commands(root: Command) -> Command {
    let style = *root.get_styles().get_header();
    let mut list = String::new();
    for (heading, names) in GROUPS {
        // Writing to a string cannot fail.
        _ = write!(list, "\n{style}{heading}:{style:#}\n");
        // The simulator's commands are optional.
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().unwrap_or_default();
            _ = writeln!(list, "  {:<14}{about}", command.get_name());
        }
    }
    root.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n{list}  {:<14}{HELP_ABOUT}\n\n\
         {style}Options:{style:#}\n{{options}}{{after-help}}",
        "help"
    ))
}

/// The flags in `kontiki serve -h`.
const COMMON_FLAGS: [&str; 15] = [
    "config-file",
    "name",
    "data-dir",
    "adopt-etcd",
    "listen-client-urls",
    "advertise-client-urls",
    "listen-peer-urls",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-state",
    "auto-compaction-retention",
    "cert-file",
    "key-file",
    "trusted-ca-file",
    "log-level",
];

/// Hides the other flags of `serve`.
pub(crate) fn with_common_flags(serve: Command) -> Command {
    let serve = serve.mut_args(|flag| {
        let is_common = flag.get_long().is_some_and(|name| COMMON_FLAGS.contains(&name));
        flag.hide(!is_common)
    });
    serve.after_help("`kontiki serve --help` lists all flags, their variables and an example.")
}

/// Hides the client options of `snapshot verify`, which reads only files.
pub(crate) fn with_offline_verify(snapshot: Command) -> Command {
    let inherited = snapshot.get_arguments().filter(|flag| flag.is_global_set());
    let hidden = Vec::from_iter(inherited.map(|flag| flag.clone().hide(true)));
    snapshot.mut_subcommand("verify", |verify| verify.args(hidden))
}

/// What to run instead of a command that users expect.
pub(crate) fn misnamed_command(word: &str) -> Option<&'static str> {
    match word {
        "backup" => Some(
            "run `kontiki snapshot save FILE`, or see `kontiki archive --help` for continuous backup",
        ),
        "restore" => Some(
            "run `kontiki snapshot restore FILE`, or `kontiki archive restore` for a continuous backup",
        ),
        "migrate" | "adopt" => Some(
            "to switch from etcd, start with `kontiki preflight`. `kontiki serve --adopt-etcd` \
             converts a single member, `kontiki snapshot restore` restores a backup, and `kontiki \
             import` copies a running cluster. See docs/operations/migrating-from-etcd.md",
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn every_visible_command_is_in_one_group() {
        for command in crate::root::Cli::command().get_subcommands() {
            let name = command.get_name();
            let groups = GROUPS.iter().filter(|(_, names)| names.contains(&name)).count();
            assert_eq!(groups, usize::from(!command.is_hide_set()), "{name}");
        }
    }
}
