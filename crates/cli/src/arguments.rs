//! Rewrites a command line in the style of etcd's tools to the form that clap parses.
//!
//! etcdctl and etcdutl use Go's cobra library. It accepts any flag before the command, and
//! `--flag=BOOL` for every switch. Enumerated values match in any case. Under the names of those
//! tools, these rules also apply:
//!
//! - A unique prefix selects a command.
//! - The value of a flag may start with a dash.
//! - Integers use Go's notation, and an empty path is the same as none.
//! - etcdctl reads its flags from `ETCDCTL_*` variables.
//!
//! The flags of the server are handled in [`Settings`](crate::serve::Settings).

use std::{collections::VecDeque, ffi::OsString};

use clap::{Arg, Args as _, Command, Parser};

use crate::{client::ClientArgs, go_literal, program::Program};

/// The switches that clap adds to a command when it parses.
const BUILTIN_SWITCHES: [&str; 4] = ["-h", "--help", "-V", "--version"];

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
    let (mut commands, mut rest) = split_commands(program, root, &client, args);
    if commands.pop_if(|command| command == "help").is_some() {
        commands.extend(rest.into_iter().filter(|arg| arg != "help"));
        commands.push("--help".into());
        (commands, rest) = split_commands(program, root, &client, commands);
    }
    if program == Program::Etcdctl {
        let command = commands.first().and_then(|command| root.find_subcommand(command));
        if command.is_some_and(|command| find(&[command], "--write-out").is_some()) {
            commands.extend(from_variables(&client, &rest, variable));
        }
    }
    commands.extend(rest);
    if commands.first().is_some_and(|command| command == "serve") {
        return commands;
    }
    with_canonical_values(program, root, commands)
}

/// Parses a command that was read from stdin, with the same notations as the command line.
pub(crate) fn parse_line<T: Parser>(words: Vec<OsString>) -> Result<T, clap::Error> {
    T::try_parse_from(with_canonical_values(Program::current(), &T::command(), words))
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

fn find_subcommand<'a>(program: Program, parent: &'a Command, word: &str) -> Option<&'a Command> {
    parent.find_subcommand(word).or_else(|| {
        let visible = parent.get_subcommands().filter(|command| !command.is_hide_set());
        let mut matching = visible.filter(|command| {
            let mut names = command.get_all_aliases().chain([command.get_name()]);
            names.any(|name| name.starts_with(word))
        });
        let is_enabled = program != Program::Kontiki && !word.is_empty();
        matching.next().filter(|_| is_enabled && matching.next().is_none())
    })
}

fn is_switch(flag: &Arg) -> bool {
    !flag.get_action().takes_values() || flag.is_require_equals_set()
}

/// Whether `word` is a switch of `command` or of one of its descendants.
fn has_switch(command: &Command, word: &str) -> bool {
    find(&[command], word).is_some_and(is_switch)
        || command.get_subcommands().any(|command| has_switch(command, word))
}

/// Whether `word` is a flag without an attached value.
fn is_bare(word: &str) -> bool {
    !word.contains('=') && (word.starts_with("--") || word.len() == 2)
}

/// Separates the command and its subcommands from the other arguments, so that all flags can follow
/// the last subcommand. A flag that only an outer command accepts stays with that command.
fn split_commands(
    program: Program,
    root: &Command,
    client: &Command,
    args: Vec<OsString>,
) -> (Vec<OsString>, Vec<OsString>) {
    let mut args = VecDeque::from(args);
    let (mut path, mut commands, mut rest) = (vec![client, root], Vec::new(), Vec::new());
    while let Some(&command) = path.last().filter(|command| command.has_subcommands()) {
        let Some(arg) = args.pop_front_if(|arg| arg != "--") else { break };
        let word = arg.to_string_lossy().into_owned();
        if !word.starts_with('-') {
            // An unknown command keeps its position, so that the error names it.
            let found = find_subcommand(program, command, &word);
            commands.push(found.map_or(arg, |found| found.get_name().into()));
            let Some(found) = found else { break };
            path.push(found);
            continue;
        }
        let has_value = |next: &mut OsString| {
            let next = next.to_string_lossy();
            if let Some(flag) = find(&path, &word) {
                return !is_switch(flag);
            }
            // The command that defines this flag is not known yet.
            let subcommand = find_subcommand(program, command, &next);
            !BUILTIN_SWITCHES.contains(&word.as_str())
                && !next.starts_with("--")
                && !subcommand.is_some_and(|command| has_switch(command, &word))
        };
        let value = args.pop_front_if(|next| is_bare(&word) && has_value(next));
        let stays = ["-V", "--version"].contains(&word.as_str())
            || find(&[command], &word).is_some_and(|flag| !flag.is_global_set());
        if stays { &mut commands } else { &mut rest }.extend([arg].into_iter().chain(value));
    }
    rest.extend(args);
    (commands, rest)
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
    names
        .filter_map(|name| Some([format!("--{name}=").into(), read(name)?].into_iter().collect()))
        .collect()
}

/// Rewrites the values of flags and positional arguments to the spelling that clap accepts.
fn with_canonical_values(program: Program, root: &Command, args: Vec<OsString>) -> Vec<OsString> {
    let (mut path, mut positionals) = (vec![root], 0);
    let mut args = VecDeque::from(args);
    // Each argument, with its flag if that is a switch.
    let mut rewritten: Vec<(Option<&Arg>, OsString)> = Vec::new();
    while let Some(arg) = args.pop_front() {
        let (command, word) = (path[path.len() - 1], arg.to_string_lossy().into_owned());
        let positional = command.get_positionals().nth(positionals);
        match find(&path, &word) {
            Some(flag) if is_switch(flag) => {
                let assigned = word.split_once('=');
                match assigned
                    .and_then(|(name, value)| Some((name, go_literal::parse_bool(value)?)))
                {
                    Some((name, value)) if flag.is_require_equals_set() => {
                        rewritten.push((None, format!("{name}={value}").into()));
                    }
                    Some((name, value)) => {
                        rewritten.retain(|(earlier, _)| *earlier != Some(flag));
                        rewritten.extend(value.then(|| (Some(flag), name.into())));
                    }
                    None => rewritten.push((Some(flag), arg)),
                }
            }
            Some(flag) => {
                let words = flag_and_value(program, flag, arg, &mut args);
                rewritten.extend(words.into_iter().map(|word| (None, word)));
            }
            None if word == "--" || positional.is_some_and(Arg::is_trailing_var_arg_set) => {
                args.push_front(arg);
                break; // the rest belongs to another program
            }
            None => {
                let value = positional.and_then(|positional| variant(positional, &word));
                rewritten.push((None, value.map_or(arg, OsString::from)));
                match command.find_subcommand(&word).filter(|_| positionals == 0) {
                    Some(subcommand) => path.push(subcommand),
                    None => positionals += 1,
                }
            }
        }
    }
    rewritten.into_iter().map(|(_, arg)| arg).chain(args).collect()
}

/// Rewrites a flag that takes a value. The value is attached to `arg`, or is the first of `rest`.
fn flag_and_value(
    program: Program,
    flag: &Arg,
    arg: OsString,
    rest: &mut VecDeque<OsString>,
) -> Vec<OsString> {
    let word = arg.to_string_lossy().into_owned();
    let next = rest.pop_front_if(|_| is_bare(&word));
    let value = match (&next, arg.to_str()) {
        (Some(next), _) => next.to_str(),
        (None, Some(long)) if long.starts_with("--") => long.split_once('=').map(|it| it.1),
        (None, short) => short
            .and_then(|short| short.get(2..))
            .filter(|value| !value.is_empty())
            .map(|value| value.strip_prefix('=').unwrap_or(value)),
    };
    let kind = flag.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str());
    let canonical = match (value, kind) {
        (None, _) => None,
        (Some(value), _) if program == Program::Kontiki => variant(flag, value),
        (Some(""), "FILE" | "DIR") => return Vec::new(),
        (Some(value), "BYTES" | "COUNT" | "REVISION" | "SECONDS") => {
            go_literal::parse_integer(value, true).map(|number| number.to_string())
        }
        (Some(value), _) if value.starts_with('-') => Some(value.to_owned()),
        (Some(value), _) => variant(flag, value),
    };
    match flag.get_long().zip(canonical) {
        Some((long, value)) => vec![format!("--{long}={value}").into()],
        None => [arg].into_iter().chain(next).collect(),
    }
}

/// The name of the enumerated value that differs from `value` only in case.
fn variant(arg: &Arg, value: &str) -> Option<String> {
    let variants = arg.get_possible_values();
    let found = variants.iter().find(|variant| variant.matches(value, true))?;
    (!found.matches(value, false)).then(|| found.get_name().to_owned())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;

    fn normalize(program: Program, line: &str) -> String {
        let variable = |name: &str| match name {
            "ETCDCTL_ENDPOINTS" => Some("e:1".into()),
            "ETCDCTL_HEX" => Some("0".into()),
            "ETCDCTL_PASSWORD" => Some("secret".into()),
            _ => None,
        };
        let args = line.split(' ').map(OsString::from).collect();
        normalized(program, &crate::root::command(program), args, &variable)
            .join(OsStr::new(" "))
            .into_string()
            .unwrap()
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
            ("get k --endpoints f:1 --user u", "get --password=secret k --endpoints f:1 --user u"),
            ("version", "version"),
        ] {
            assert_eq!(normalize(Program::Etcdctl, given), expected);
            assert_eq!(normalize(Program::Kontiki, given), given);
        }
    }

    #[test]
    fn the_flags_of_a_subcommand_may_precede_it() {
        for (given, expected) in [
            ("--consistency s get a", "get --consistency s a"),
            ("--prefix --limit 1 get a", "get --prefix --limit 1 a"),
            ("--prefix get del", "get --prefix del"),
            ("--prefix p make-mirror h", "make-mirror --prefix p h"),
            ("--user u member --peer-urls a add n", "members add --user u --peer-urls a n"),
            ("--ttl 5 lock l -- job --ttl 6", "lock --ttl 5 l -- job --ttl 6"),
            ("dev --nodes 5 add", "dev --nodes 5 add"),
            ("--help get", "get --help"),
            ("--version get", "--version get"),
            ("--hex bogus a", "bogus --hex a"),
        ] {
            assert_eq!(normalize(Program::Kontiki, given), expected);
        }
        assert_eq!(
            normalize(Program::Etcdutl, "--data-dir d snapshot --name n restore f"),
            "snapshot restore --data-dir d --name n f"
        );
    }

    #[test]
    fn enumerated_values_match_in_any_case() {
        for (given, expected) in [
            ("role grant-permission R READWRITE A", "role grant-permission R readwrite A"),
            ("get READ -w JSON --consistency=S", "get READ --write-out=json --consistency=s"),
            ("get k -wTable", "get k --write-out=table"),
            ("get k -w YAML", "get k -w YAML"),
        ] {
            assert_eq!(normalize(Program::Kontiki, given), expected);
        }
    }

    #[test]
    fn only_etcds_tools_accept_prefixes_and_go_values() {
        for (given, expected) in [
            ("snap stat f", "snapshot status f"),
            ("hashkv f --rev 0x10", "hashkv f --rev=16"),
            ("snapshot restore f --name --n --wal-dir=", "snapshot restore f --name=--n"),
        ] {
            assert_eq!(normalize(Program::Etcdutl, given), expected);
            assert_eq!(normalize(Program::Kontiki, given), given);
        }
        assert_eq!(normalize(Program::Etcdctl, "mem l"), "members list --endpoints=e:1");
        assert_eq!(normalize(Program::Etcdctl, "l a"), "l a", "lease or lock");
    }
}
