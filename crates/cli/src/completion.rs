//! The `completion` command: generates shell completion scripts.

use std::io;

use clap::{Args, Command};
use clap_complete::Shell;

use crate::{failure::Failure, program::Program};

const EXAMPLES: &str = "\
Examples:
  source <(kontiki completion bash)
  kontiki completion fish > ~/.config/fish/completions/kontiki.fish";

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CompletionArgs {
    /// Shell to generate the script for
    shell: Shell,
}

/// Writes the script for the name that the binary runs under, whose command line is `root`.
pub(crate) fn run(
    args: &CompletionArgs,
    root: &Command,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let program = Program::current();
    // The generator would offer hidden commands.
    let commands = root.get_subcommands().filter(|command| !command.is_hide_set());
    let mut visible = Command::new(program.name())
        .disable_help_subcommand(true)
        .args(root.get_arguments().cloned())
        .subcommands(commands.cloned());
    // The generator panics if a write fails, so it writes to memory.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut visible, program.name(), &mut script);
    Ok(stdout.write_all(&script)?)
}
