//! The list of commands in `kontiki --help`. clap cannot group subcommands.

use std::fmt::Write as _;

use clap::Command;

const GROUPS: [(&str, &[&str]); 7] = [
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

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn every_visible_command_is_in_one_group() {
        for command in crate::Cli::command().get_subcommands() {
            let name = command.get_name();
            let groups = GROUPS.iter().filter(|(_, names)| names.contains(&name)).count();
            assert_eq!(groups, usize::from(!command.is_hide_set()), "{name}");
        }
    }
}
