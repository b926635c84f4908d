//! Rewrites a command line in the style of etcd's tools to the form that clap parses.
//!
//! Go programs accept client flags before the command and `--flag=BOOL` for every switch, and
//! etcdctl also reads its flags from `ETCDCTL_*` variables. The flags of the server are handled in
//! [`serve::Settings`].

use std::ffi::OsString;

use clap::{Arg, Args as _, Command};

use crate::{client::ClientArgs, program::Program, serve};

/// Returns the arguments for `root`, starting with the command. `args` excludes the program name.
pub(crate) fn normalized(
    program: Program,
    root: &Command,
    mut args: Vec<OsString>,
    variable: &dyn Fn(&str) -> Option<OsString>,
) -> Vec<OsString> {
    if program == Program::Etcd {
        args.insert(0, "serve".into());
        return args;
    }
    let client = ClientArgs::augment_args(Command::new("client"));
    let leading = leading_flags(&[root, &client], &args);
    if leading < args.len() {
        args[..=leading].rotate_right(1);
    }
    if program == Program::Etcdctl {
        if args.first().is_some_and(|command| command == "help") {
            args.remove(0);
            args.push("--help".into());
        }
        let command = args.first().and_then(|command| root.find_subcommand(command));
        if command.is_some_and(|command| find(&[command], "--write-out").is_some()) {
            args.splice(1..1, from_variables(&client, &args, variable));
        }
    }
    if args.first().is_none_or(|command| command != "serve") {
        args = with_plain_switches(root, args);
    }
    args
}

/// Finds the flag that `word` names, such as `--hex`, `--hex=true` or `-wjson`.
fn find<'a>(commands: &[&'a Command], word: &str) -> Option<&'a Arg> {
    let mut flags = commands.iter().rev().flat_map(|command| command.get_arguments());
    if let Some(long) = word.strip_prefix("--") {
        return flags.find(|flag| flag.get_long() == long.split('=').next());
    }
    let short = word.strip_prefix('-')?.chars().next()?;
    flags.find(|flag| flag.get_short() == Some(short))
}

fn is_switch(flag: &Arg) -> bool {
    !flag.get_action().takes_values() || flag.is_require_equals_set()
}

/// Whether the value of `flag`, written as `word`, is the next argument.
fn takes_next(flag: &Arg, word: &str) -> bool {
    !is_switch(flag) && !word.contains('=') && (word.starts_with("--") || word.len() == 2)
}

/// The number of arguments before the command that are flags or their values.
fn leading_flags(commands: &[&Command], args: &[OsString]) -> usize {
    let mut count = 0;
    while let Some(word) = args.get(count).and_then(|arg| arg.to_str()) {
        count += match find(commands, word) {
            Some(flag) if takes_next(flag, word) => 2,
            Some(_) => 1,
            // A flag of the command is unambiguous if it includes its value.
            None if word.starts_with("--") && word.contains('=') => 1,
            None => break,
        };
    }
    count
}

/// The arguments that `ETCDCTL_*` variables stand for. Flags take precedence.
fn from_variables(
    client: &Command,
    args: &[OsString],
    variable: &dyn Fn(&str) -> Option<OsString>,
) -> Vec<OsString> {
    let read = |name: &str| {
        variable(&format!("ETCDCTL_{}", name.replace('-', "_").to_uppercase()))
            .filter(|it| !it.is_empty())
    };
    let words = args.iter().filter_map(|arg| arg.to_str()).take_while(|word| *word != "--");
    let given: Vec<&str> = words.filter_map(|word| find(&[client], word)?.get_long()).collect();
    let has_user = given.contains(&"user") || read("user").is_some();
    let names = client.get_arguments().filter_map(Arg::get_long);
    let names = names.filter(|name| !given.contains(name) && (has_user || *name != "password"));
    let mut added: Vec<OsString> = names
        .filter_map(|name| Some([format!("--{name}=").into(), read(name)?].into_iter().collect()))
        .collect();
    if args.first().is_some_and(|command| command == "watch") {
        added.extend(["watch-key", "watch-range-end"].into_iter().map_while(read));
    }
    added
}

/// Replaces `--switch=BOOL` with `--switch` or nothing, or with a spelling that clap accepts.
fn with_plain_switches(root: &Command, args: Vec<OsString>) -> Vec<OsString> {
    let (mut path, mut positionals) = (vec![root], 0);
    let (mut args, mut rewritten) = (args.into_iter(), Vec::new());
    while let Some(arg) = args.next() {
        let (command, word) = (path[path.len() - 1], arg.to_string_lossy().into_owned());
        rewritten.push(arg);
        if let Some(flag) = find(&path, &word) {
            let assigned = word.split_once('=').filter(|_| is_switch(flag));
            match assigned.and_then(|(name, value)| Some((name, serve::parse_bool(value)?))) {
                Some((name, value)) if flag.is_require_equals_set() => {
                    rewritten.pop();
                    rewritten.push(format!("{name}={value}").into());
                }
                Some((name, value)) => {
                    rewritten.retain(|earlier| *earlier != *word && *earlier != *name);
                    rewritten.extend(value.then(|| name.into()));
                }
                None if takes_next(flag, &word) => rewritten.extend(args.next()),
                None => {}
            }
        } else if let Some(subcommand) = command.find_subcommand(&word).filter(|_| positionals == 0)
        {
            path.push(subcommand);
        } else if word == "--"
            || command.get_positionals().nth(positionals).is_some_and(Arg::is_trailing_var_arg_set)
        {
            break; // the rest belongs to another program
        } else {
            positionals += 1;
        }
    }
    rewritten.extend(args);
    rewritten
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    fn normalize(program: Program, line: &str) -> String {
        let variable = |name: &str| match name {
            "ETCDCTL_ENDPOINTS" => Some("e:1".into()),
            "ETCDCTL_HEX" => Some("0".into()),
            "ETCDCTL_PASSWORD" => Some("secret".into()),
            _ => None,
        };
        let args = line.split(' ').map(OsString::from).collect();
        let args = normalized(program, &Cli::command(), args, &variable);
        args.iter().map(|arg| arg.to_str().unwrap()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn client_flags_may_precede_the_command() {
        for (given, expected) in [
            ("--endpoints a:1,b:2 -w json get k", "get --endpoints a:1,b:2 -w json k"),
            ("--endpoints=a:1 --hex -wjson get k", "get --endpoints=a:1 --hex -wjson k"),
            ("--insecure-transport --limit=1 get k", "get --insecure-transport --limit=1 k"),
            ("get k -w json", "get k -w json"),
            ("--endpoints", "--endpoints"),
        ] {
            assert_eq!(normalize(Program::Kontiki, given), expected);
        }
    }

    #[test]
    fn switches_accept_go_booleans() {
        for (given, expected) in [
            ("get k --prefix=True --keys-only=0", "get k --prefix"),
            ("get k --prefix --prefix=false", "get k"),
            ("txn -i=false", "txn"),
            ("user add u --interactive=F", "user add u --interactive=false"),
            ("put k --user --hex=1 -- --hex=1", "put k --user --hex=1 -- --hex=1"),
            ("lock l --hex=t -- job --hex=t", "lock l --hex -- job --hex=t"),
            ("get k --prefix=maybe", "get k --prefix=maybe"),
        ] {
            assert_eq!(normalize(Program::Kontiki, given), expected);
        }
    }

    #[test]
    fn only_etcdctl_reads_its_variables() {
        for (given, expected) in [
            ("member list", "member --endpoints=e:1 list"),
            ("get k --endpoints f:1 --user u", "get --password=secret k --endpoints f:1 --user u"),
            ("version", "version"),
        ] {
            assert_eq!(normalize(Program::Etcdctl, given), expected);
            assert_eq!(normalize(Program::Kontiki, given), given);
        }
    }
}
