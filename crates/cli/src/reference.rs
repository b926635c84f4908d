//! Generates the reference pages from the clap definitions, and checks that they are current.
//!
//! Each page starts with hand-written text. Everything after [`MARKER`] is generated.

use std::{env, fs, path::Path};

use clap::{Arg, Args as _, Command, CommandFactory as _};

use crate::{client::ClientArgs, root::Cli};

const MARKER: &str =
    "<!-- Generated below this line: UPDATE_GOLDENFILES=1 cargo test --bin kontiki reference -->\n";

fn root() -> Command {
    let mut root = Cli::command();
    root.build();
    root
}

fn visible_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    let is_builtin = |arg: &Arg| ["help", "version"].contains(&arg.get_id().as_str());
    command.get_arguments().filter(move |arg| !arg.is_hide_set() && !is_builtin(arg))
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|sub| !sub.is_hide_set() && sub.get_name() != "help")
}

fn has_argument(command: &Command, arg: &Arg) -> bool {
    command.get_arguments().any(|other| other.get_id() == arg.get_id())
}

/// Converts help text to a Markdown sentence, with flags and variables formatted as code.
fn sentence(help: Option<impl ToString>) -> String {
    let help = help.expect("every command and argument has help text").to_string();
    let mut is_in_code = false;
    let words = help.split(' ').map(|word| {
        let bare = word.trim_end_matches([',', ';', '.', ')']);
        let is_plain = !is_in_code && !word.contains('`');
        is_in_code ^= word.matches('`').count() % 2 == 1;
        if is_plain && (bare.starts_with('-') || bare.contains(['_', '='])) {
            format!("`{bare}`{}", &word[bare.len()..])
        } else {
            word.to_owned()
        }
    });
    words.collect::<Vec<_>>().join(" ") + "."
}

/// The argument as it is written on the command line, such as `-w, --write-out FORMAT`.
fn synopsis(arg: &Arg) -> String {
    let value = arg.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str());
    let Some(long) = arg.get_long() else { return value.to_owned() };
    let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let is_optional = arg.get_num_args().is_some_and(|count| count.min_values() == 0);
    let value = match (arg.get_action().takes_values(), is_optional) {
        (false, _) => String::new(),
        (true, false) => format!(" {value}"),
        _ if is_boolean(arg) => "[=BOOL]".to_owned(),
        _ if arg.is_require_equals_set() => format!("[={value}]"),
        _ => format!(" [{value}]"),
    };
    format!("{short}--{long}{value}")
}

fn is_boolean(arg: &Arg) -> bool {
    arg.get_possible_values().iter().any(|value| value.get_name() == "true")
}

fn code_list<'a>(words: impl Iterator<Item = &'a str>) -> String {
    words.map(|word| format!("`{word}`")).collect::<Vec<_>>().join(", ")
}

fn description(arg: &Arg) -> String {
    let mut text = sentence(arg.get_help());
    let values = arg.get_possible_values();
    if !values.is_empty() && !is_boolean(arg) && !arg.is_hide_possible_values_set() {
        let visible = values.iter().filter(|value| !value.is_hide_set());
        text += &format!(" Values: {}.", code_list(visible.map(|value| value.get_name())));
    }
    if let Some(variable) = arg.get_env() {
        text += &format!(" Environment variable: `{}`.", variable.display());
    }
    text
}

fn default_value(arg: &Arg) -> String {
    let is_hidden = arg.is_hide_default_value_set() && !is_boolean(arg);
    let is_shown = arg.get_action().takes_values() && !is_hidden;
    let values = arg.get_default_values().iter().filter(|_| is_shown);
    code_list(values.filter_map(|value| value.to_str()))
}

/// Help text gives a computed default as ` (default: …)`. It moves to the table's own column.
fn default_and_description(arg: &Arg) -> (String, String) {
    let text = description(arg);
    let parts = text.split_once(" (default: ").and_then(|(before, rest)| {
        let (default, after) = rest.split_once(')')?;
        Some((default.to_owned(), format!("{before}{after}")))
    });
    parts.unwrap_or_else(|| (default_value(arg), text))
}

fn table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows = arguments.map(|arg| {
        let (default, description) = default_and_description(arg);
        let cells = [format!("`{}`", synopsis(arg)), default, description];
        format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "))
    });
    let rows: String = rows.collect();
    format!("\n| Argument | Default | Description |\n| --- | --- | --- |\n{rows}")
}

fn notes(command: &Command) -> String {
    command.get_after_help().map(|text| format!("\n```text\n{text}\n```\n")).unwrap_or_default()
}

/// Documents a command and its subcommands, omitting the flags that `inherited` documents.
fn command_section(command: &Command, path: &str, level: usize, inherited: &Command) -> String {
    let mut text = format!("\n{} {path}\n\n{}", "#".repeat(level), sentence(command.get_about()));
    let aliases = code_list(command.get_all_aliases());
    if !aliases.is_empty() {
        text += &format!(" Alias: {aliases}.");
    }
    if command.get_name() == "serve" {
        return text + " See [Configuration](configuration.md) for its flags.\n";
    }
    if command.get_positionals().next().is_some() {
        let usage = command.clone().render_usage().to_string();
        text += &format!(" Usage: `{}`", usage.trim_start_matches("Usage: "));
    }
    text += "\n";
    let is_own = |arg: &&Arg| !(arg.is_global_set() && has_argument(inherited, arg));
    let arguments: Vec<&Arg> = visible_arguments(command).filter(is_own).collect();
    if arguments.iter().any(|arg| !arg.is_positional()) {
        text += &table(arguments.into_iter());
    } else if !arguments.is_empty() {
        text += "\n";
        text.extend(
            arguments.iter().map(|arg| format!("- `{}`: {}\n", synopsis(arg), description(arg))),
        );
    }
    text += &notes(command);
    for sub in visible_subcommands(command) {
        text += &command_section(sub, &format!("{path} {}", sub.get_name()), level + 1, command);
    }
    text
}

fn cli_page() -> String {
    let mut client = ClientArgs::augment_args(Command::new("client"));
    client.build();
    let root = root();
    let (clients, others): (Vec<_>, Vec<_>) = visible_subcommands(&root)
        .partition(|command| visible_arguments(&client).all(|arg| has_argument(command, arg)));
    let sections = |commands: &[&Command], inherited: &Command| -> String {
        let section = |command: &&Command| {
            command_section(command, &format!("kontiki {}", command.get_name()), 3, inherited)
        };
        commands.iter().map(section).collect()
    };
    format!(
        "\n## Server and tool commands\n{}\n## Client commands\n\n\
         Every client command accepts these flags, before or after the command name.\n{}{}",
        sections(&others, &root),
        table(visible_arguments(&client)),
        sections(&clients, &client),
    )
}

/// Groups arguments by a key, in order of first appearance.
fn grouped<'a>(
    arguments: impl Iterator<Item = &'a Arg>,
    key: impl Fn(&Arg) -> String,
) -> Vec<(String, Vec<&'a Arg>)> {
    let mut groups: Vec<(String, Vec<&Arg>)> = Vec::new();
    for arg in arguments {
        let key = key(arg);
        match groups.iter_mut().find(|(other, _)| *other == key) {
            Some((_, members)) => members.push(arg),
            None => groups.push((key, vec![arg])),
        }
    }
    groups
}

fn configuration_page() -> String {
    let root = root();
    let serve = root.find_subcommand("serve").unwrap();
    let heading = |arg: &Arg| arg.get_help_heading().expect("every flag has a section").to_owned();
    let mut text = String::new();
    for (heading, arguments) in grouped(visible_arguments(serve), heading) {
        text += &format!("\n## {heading}\n{}", table(arguments.into_iter()));
    }
    text += "\n## Unsupported etcd flags\n\n| Flags | Behavior |\n| --- | --- |\n";
    let unsupported = serve.get_arguments().filter(|arg| {
        arg.is_hide_set() && arg.get_long().is_some_and(|long| long != "stop-with-stdin")
    });
    for (behavior, arguments) in grouped(unsupported, |arg| sentence(arg.get_help())) {
        let flags = arguments.iter().map(|arg| format!("`--{}`", arg.get_long().unwrap()));
        text += &format!("| {} | {behavior} |\n", flags.collect::<Vec<_>>().join(", "));
    }
    text
}

fn assert_current(name: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference").join(name);
    let page = fs::read_to_string(&path).unwrap();
    let (introduction, found) = page.split_once(MARKER).expect("the page has the marker line");
    if env::var("UPDATE_GOLDENFILES").is_ok_and(|value| value == "1") {
        fs::write(&path, [introduction, MARKER, generated].concat()).unwrap();
    } else {
        assert!(
            found == generated,
            "docs/reference/{name} is stale; rerun with UPDATE_GOLDENFILES=1"
        );
    }
}

#[test]
fn the_cli_reference_is_current() {
    assert_current("cli.md", &cli_page());
}

#[test]
fn the_configuration_reference_is_current() {
    assert_current("configuration.md", &configuration_page());
}
