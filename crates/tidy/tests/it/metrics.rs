//! Generates the metrics reference from the help texts in the sources.
//!
//! No process exports every metric, so this reads the string literals instead of scraping. In the
//! listed files, each name must have its help text directly before or after it. A help text is a
//! literal that ends with a period.

use std::{collections::BTreeSet, env, fmt::Write as _, fs};

use kontiki_tidy::{File, root};

const PAGE: &str = "docs/reference/metrics.md";
const MARKER: &str =
    "<!-- Generated below this line: UPDATE_GOLDENFILES=1 cargo test -p kontiki-tidy metrics -->\n";

const NODE_HELP: &str = "crates/kontiki/src/metrics/help.rs";

/// The page's headings, each with the files that describe its metrics.
const SECTIONS: [(&str, &[&str]); 4] = [
    ("Raft metrics", &[NODE_HELP]),
    ("Host metrics", &["crates/kontiki/src/multi/metrics.rs"]),
    ("Database metrics", &["crates/kontiki/src/db/control/report.rs"]),
    (
        "Server metrics",
        &[
            "crates/server/src/api/http/metrics.rs",
            "crates/server/src/api/http/peer_metrics.rs",
            "crates/server/src/server/witness.rs",
            "crates/server/src/telemetry/metrics/calls.rs",
            "crates/server/src/telemetry/metrics/client_versions.rs",
            "crates/server/src/telemetry/metrics/meters.rs",
            "crates/server/src/telemetry/metrics/process.rs",
        ],
    ),
];

const PREFIXES: [&str; 5] = ["etcd_", "kontiki_", "grpc_server_", "process_", "os_fd_"];
const KINDS: [&str; 3] = ["counter", "gauge", "histogram"];

#[derive(Debug, PartialEq)]
enum Token {
    Name(String),
    Help(String),
    Kind(&'static str),
    /// The end of a statement, or either end of a block.
    Boundary,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Metric {
    name: String,
    kind: &'static str,
    help: String,
}

fn kind(word: &str) -> Option<Token> {
    KINDS.into_iter().find(|kind| *kind == word).map(Token::Kind)
}

fn classify(literal: String) -> Option<Token> {
    let is_word = literal.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let has_prefix = |prefix: &&str| literal.starts_with(prefix) && literal != *prefix;
    if is_word && PREFIXES.iter().any(has_prefix) {
        Some(Token::Name(literal))
    } else if literal.ends_with('.') && literal.contains(' ') {
        Some(Token::Help(literal))
    } else {
        kind(&literal)
    }
}

fn tokens(code: &str) -> Vec<Token> {
    let mut tokens = Vec::new();
    let mut word = String::new();
    let mut chars = code.chars().peekable();
    while let Some(c) = chars.next() {
        if c.is_alphanumeric() {
            word.push(c);
            continue;
        }
        tokens.extend(kind(&word));
        word.clear();
        match c {
            ';' | '{' | '}' => tokens.push(Token::Boundary),
            '/' if chars.peek() == Some(&'/') => while chars.next_if(|c| *c != '\n').is_some() {},
            '"' => {
                let mut literal = String::new();
                while let Some(c) = chars.next().filter(|c| *c != '"') {
                    if c != '\\' {
                        literal.push(c);
                    } else if chars.peek() == Some(&'\n') {
                        while chars.next_if(char::is_ascii_whitespace).is_some() {}
                    } else {
                        literal.extend(chars.next());
                    }
                }
                tokens.extend(classify(literal));
            }
            _ => {}
        }
    }
    tokens
}

/// Returns the type of the metric whose name is at `at`. An alias directly follows the name of its
/// original. Any other metric has the first type that is mentioned from its statement on.
fn kind_at(tokens: &[Token], at: usize, known: &[Metric]) -> Option<&'static str> {
    if let Some(Token::Name(original)) = tokens[..at].last() {
        return known.iter().find(|metric| metric.name == *original).map(|metric| metric.kind);
    }
    let start = tokens[..at].iter().rposition(|token| *token == Token::Boundary).unwrap_or(0);
    tokens[start..].iter().find_map(|token| match token {
        Token::Kind(kind) => Some(*kind),
        _ => None,
    })
}

/// Appends the metrics that `code` describes to `known`.
fn collect(code: &str, known: &mut Vec<Metric>) -> Result<(), String> {
    let tokens = tokens(code);
    let mut name: Option<(&String, usize)> = None;
    let mut help: Option<&String> = None;
    for (at, token) in tokens.iter().enumerate() {
        match token {
            Token::Name(new) if known.iter().any(|metric| metric.name == *new) => {}
            Token::Name(new) if name.is_none_or(|(pending, _)| pending == new) => {
                name.get_or_insert((new, at));
            }
            Token::Help(new) if help.is_none() => help = Some(new),
            Token::Name(_) | Token::Help(_) => break,
            Token::Kind(_) | Token::Boundary => {}
        }
        if let (Some((found, at)), Some(text)) = (name, help) {
            let kind = kind_at(&tokens, at, known).ok_or_else(|| format!("{found} has no type"))?;
            known.push(Metric { name: found.clone(), kind, help: text.clone() });
            name = None;
            help = None;
        }
    }
    match (name, help) {
        (Some((name, _)), _) => Err(format!("{name} has no help text")),
        (_, Some(help)) => Err(format!("{help:?} belongs to no metric")),
        (None, None) => Ok(()),
    }
}

fn reference() -> String {
    let mut text = String::new();
    let mut known = Vec::new();
    for (heading, paths) in SECTIONS {
        let start = known.len();
        for path in paths {
            let count = known.len();
            assert_eq!(collect(File::read(path).without_tests(), &mut known), Ok(()), "{path}");
            assert!(count < known.len(), "{path} describes no metric");
        }
        known[start..].sort();
        write!(text, "\n## {heading}\n\n| Name | Type | Description |\n| --- | --- | --- |\n")
            .expect("writing to a string cannot fail");
        for Metric { name, kind, help } in &known[start..] {
            writeln!(text, "| `{name}` | {kind} | {help} |")
                .expect("writing to a string cannot fail");
        }
    }
    text
}

/// Metric names are a public interface.
#[test]
fn the_metrics_reference_is_current() {
    let page = File::read(PAGE).text;
    let (introduction, found) = page.split_once(MARKER).expect("the page has the marker line");
    let generated = reference();
    if env::var("UPDATE_GOLDENFILES").is_ok_and(|value| value == "1") {
        fs::write(root().join(PAGE), [introduction, MARKER, &generated].concat()).unwrap();
    } else {
        assert!(found == generated, "{PAGE} is stale; rerun with UPDATE_GOLDENFILES=1");
    }
}

/// A node registers its metrics in other files than the one that describes them.
#[test]
fn a_node_reports_exactly_the_described_metrics() {
    let names = |paths: &[&str]| -> BTreeSet<String> {
        let tokens = paths.iter().flat_map(|path| tokens(File::read(path).without_tests()));
        let name = |token| if let Token::Name(name) = token { Some(name) } else { None };
        tokens.filter_map(name).collect()
    };
    let users = ["crates/kontiki/src/metrics/mod.rs", "crates/kontiki/src/metrics/tolerance.rs"];
    assert_eq!(names(&users), names(&[NODE_HELP]));
}

#[test]
fn names_are_paired_with_their_types_and_help_texts() {
    let code = r#"
        let what = "Help \
            first."; // "A comment."
        counter(out, "kontiki_a", what);
        let name = "kontiki_b";
        head(out, name, "histogram", "1 \"name\" first.");
        ("kontiki_a", "etcd_a", "An alias.");
    "#;
    let mut found = Vec::new();
    assert_eq!(collect(code, &mut found), Ok(()));
    let found = found.iter().map(|Metric { name, kind, help }| format!("{name} {kind} {help}"));
    let expected = [
        "kontiki_a counter Help first.",
        "kontiki_b histogram 1 \"name\" first.",
        "etcd_a counter An alias.",
    ];
    assert_eq!(found.collect::<Vec<_>>(), expected);
    for unpaired in [r#"gauge("etcd_a"); gauge("etcd_b", "Of b.");"#, r#"gauge("Of none.");"#] {
        assert!(collect(unpaired, &mut Vec::new()).is_err(), "{unpaired}");
    }
}
