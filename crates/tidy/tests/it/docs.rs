//! What the pages say about the tree is so.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_tidy::{File, files, has_word, quoted, requirements, root, sources};

const API_TESTS: &str = "crates/tidy/data/api-tests.txt";
const PITFALLS: &str = "crates/tidy/data/pitfalls.txt";

/// All sources and manifests as one text, to look names up in.
fn tree() -> String {
    let mut all = String::new();
    for file in sources().into_iter().chain(files("crates", "toml")).chain(files("crates", "proto"))
    {
        all.push_str(&file.text);
    }
    all.push_str(&File::read("Cargo.toml").text);
    all
}

/// The rows of the first table below a heading, each as its cells.
fn table(page: &str, heading: &str) -> Vec<Vec<String>> {
    let start = page.find(heading).unwrap_or_else(|| panic!("no heading {heading}"));
    page[start + heading.len()..]
        .lines()
        .skip_while(|line| !line.starts_with('|'))
        .take_while(|line| line.starts_with('|'))
        .skip(2)
        .map(|line| line.trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect())
        .collect()
}

/// `file.rs::name` → does that file of the protocol, or of its tests, have a function, a type
/// or a field of that name?
fn assert_place_exists(place: &str) {
    let (path, name) = place.split_once("::").unwrap_or((place, ""));
    let found = ["crates/raft/src", "crates/raft/tests", "crates/sim", "crates/kontiki"]
        .iter()
        .flat_map(|dir| files(dir, "rs"))
        .filter(|file| file.path.ends_with(&format!("/{path}")))
        .any(|file| name.is_empty() || has_word(&file.text, name));
    assert!(found, "docs/internals/protocol.md names {place}, which does not exist");
}

/// The rows of the page's first table: a topic, its script directories and its code.
fn protocol_map() -> Vec<Vec<String>> {
    table(&File::read("docs/internals/protocol.md").text, "# Protocol")
}

#[test]
fn every_name_in_the_protocol_map_exists() {
    for row in protocol_map() {
        let [topic, scripts, places] = row.as_slice() else { panic!("three cells: {row:?}") };
        assert!(!quoted(scripts).is_empty(), "{topic}: no script covers it");
        assert!(!quoted(places).is_empty(), "{topic}: no code implements it");
        quoted(places).iter().for_each(|place| assert_place_exists(place));
    }
}

#[test]
fn every_protocol_script_is_listed_in_the_protocol_map() {
    const SCRIPTS: &str = "crates/raft/tests/scripts/";
    let listed: BTreeSet<String> = protocol_map().iter().flat_map(|row| quoted(&row[1])).collect();
    let mut directories = BTreeSet::new();
    for script in files(SCRIPTS, "txt") {
        let name = script.path.trim_start_matches(SCRIPTS);
        let (topic, _) = name.split_once('/').expect("each script is in a topic directory");
        directories.insert(topic.to_owned());
    }
    assert!(!directories.is_empty(), "there are scripts");
    assert_eq!(listed, directories, "docs/internals/protocol.md lists each directory of scripts");
}

/// Where we differ from the paper, the code says `Deviation:` and the page lists it.
#[test]
fn deviations_are_listed() {
    let page = File::read("docs/internals/protocol.md");
    let listed: Vec<String> = table(&page.text, "## Deviations")
        .into_iter()
        .flat_map(|row| row.first().map(|cell| quoted(cell)).unwrap_or_default())
        .collect();
    let mut commented: Vec<String> = Vec::new();
    for file in files("crates/raft/src", "rs") {
        let count = file.text.matches("Deviation:").count();
        let name = file.path.trim_start_matches("crates/raft/src/").to_owned();
        commented.extend(std::iter::repeat_n(name, count));
    }
    let mut in_page: Vec<String> = listed
        .iter()
        .map(|place| place.split("::").next().unwrap_or_default().to_owned())
        .collect();
    in_page.sort();
    commented.sort();
    assert_eq!(in_page, commented, "docs/internals/protocol.md and `Deviation:` comments differ");
    listed.iter().for_each(|place| assert_place_exists(place));
}

/// Asserts that the paths in a page exist, and that its identifiers occur in the code.
fn assert_names_exist(page: &str) {
    let tree = tree() + &File::read(".ci/run").text;
    let is_missing = |name: &String| {
        if name.contains('/') && !name.contains(' ') {
            return !root().join(name).exists() && !root().join("crates").join(name).exists();
        }
        name.chars().all(|c| c.is_alphanumeric() || "_:()".contains(c))
            && name.contains(char::is_alphabetic)
            && name.split("::").any(|part| !has_word(&tree, part.trim_end_matches("()")))
    };
    let missing: Vec<_> = quoted(&File::read(page).text).into_iter().filter(is_missing).collect();
    assert!(missing.is_empty(), "{page} names {missing:?}, which do not exist");
}

#[test]
fn every_name_in_the_architecture_exists() {
    assert_names_exist("ARCHITECTURE.md");
}

#[test]
fn every_name_in_the_design_decisions_exists() {
    assert_names_exist("docs/internals/design-decisions.md");
}

#[test]
fn every_name_in_the_contributor_guide_exists() {
    assert_names_exist("CONTRIBUTING.md");
}

#[test]
fn scripts_are_short_uniquely_named_and_start_with_a_summary() {
    let mut names: BTreeMap<String, String> = BTreeMap::new();
    let scripts =
        files("crates", "txt").into_iter().filter(|file| file.path.contains("/tests/scripts/"));
    for script in scripts {
        let path = &script.path;
        // A session with the server is a transcript, and may begin with its first request.
        if path.starts_with("crates/raft/") {
            let first = script.text.lines().next().unwrap_or_default();
            let is_claim = first.starts_with("# ") && 20 < first.len();
            assert!(is_claim, "{path} does not begin with a summary");
            assert!(script.line_count() < 80, "{path} has {} lines", script.line_count());
        }
        let name = path.rsplit('/').next().unwrap_or_default().to_owned();
        if let Some(other) = names.insert(name, path.clone()) {
            panic!("{path} and {other} have the same name");
        }
    }
    assert!(!names.is_empty(), "there are scripts");
}

/// The oldest Rust that will do is stated in Cargo.toml, and repeated in prose.
#[test]
fn the_minimum_rust_version_is_the_same_everywhere() {
    let manifest = File::read("Cargo.toml");
    let line = manifest.text.lines().find(|line| line.starts_with("rust-version"));
    let version = line.and_then(|line| line.split('"').nth(1)).expect("the version is stated");
    let readme = File::read("README.md");
    assert!(
        readme.text.contains(&format!("Rust {version}")),
        "README.md must state Rust {version}"
    );
}

/// The lines of tests and scripts that name a pitfall.
fn lines_about_pitfalls() -> String {
    let mut told = String::new();
    for file in scripts().chain(sources()) {
        let is_test = file.path.contains("/tests/") && !file.path.starts_with("crates/tidy/");
        let text =
            if is_test { file.text.as_str() } else { &file.text[file.without_tests().len()..] };
        for line in text.lines().filter(|line| line.contains("itfall")) {
            told.push_str(line);
            told.push('\n');
        }
    }
    told
}

/// A test, a story of the server's that is played as one, a step of `.ci/run`, or a program.
fn assert_test_exists(name: &str, tree: &str) {
    let is_there = if let Some(step) = name.strip_prefix(".ci/run ") {
        File::read(".ci/run").text.contains(&format!("\nstep_{step}() {{"))
    } else if name.contains('/') {
        root().join(name).is_file()
    } else {
        has_word(tree, &format!("fn {name}"))
            || root().join(format!("crates/server/tests/scripts/{name}.txt")).is_file()
    };
    assert!(is_there, "{API_TESTS} names the test {name}, which does not exist");
}

/// Each row of etcd's API says how it stands, and which test shows that.
#[test]
fn every_method_of_the_api_has_a_row_with_a_test() {
    let page = File::read("docs/reference/compatibility.md").text;
    let coverage = requirements(&File::read(API_TESTS));
    let tree = tree();
    let mut services = vec![("Health".to_owned(), Vec::new()), ("HTTP".to_owned(), Vec::new())];
    services.push(("etcdctl".to_owned(), Vec::new()));
    for file in files("crates/server/proto", "proto") {
        for line in file.text.lines().map(str::trim) {
            let name = |rest: &str| rest.split([' ', '(']).next().unwrap_or_default().to_owned();
            if let Some(rest) = line.strip_prefix("service ") {
                services.push((name(rest), Vec::new()));
            } else if let Some(rest) = line.strip_prefix("rpc ") {
                services.last_mut().expect("a service has begun").1.push(name(rest));
            }
        }
    }
    assert!(8 < services.len(), "there are services: {services:?}");
    for (service, methods) in services {
        let rows = table(&page, &format!("\n### {service}\n"));
        let covered: Vec<_> =
            coverage.iter().filter(|feature| feature.section == service).collect();
        assert_eq!(rows.len(), covered.len(), "{API_TESTS}, {service}: different rows");
        for (row, covered) in rows.iter().zip(&covered) {
            let [what, state] = row.as_slice() else { panic!("two cells: {row:?}") };
            assert_eq!(*what, covered.text, "{API_TESTS}, {service}: different rows");
            let is_known = ["works", "differs: "].iter().any(|it| state.starts_with(it));
            assert!(is_known, "{service}, {what}: {state}");
            assert!(!covered.tests.is_empty(), "{service}, {what}: no test");
            covered.tests.iter().for_each(|name| assert_test_exists(name, &tree));
        }
        let listed: Vec<String> = rows.iter().flat_map(|row| quoted(&row[0])).collect();
        let missing: Vec<_> = methods.iter().filter(|method| !listed.contains(method)).collect();
        assert!(
            missing.is_empty(),
            "docs/reference/compatibility.md, {service}: no row for {missing:?}"
        );
    }
}

fn scripts() -> impl Iterator<Item = File> {
    files("crates", "txt").into_iter().filter(|file| file.path.contains("/tests/scripts/"))
}

/// The bugs of other Raft systems: each has a row, and each has a test that names it, so that
/// `grep -rn "Pitfall B2" crates` finds the proof.
#[test]
fn every_pitfall_has_a_row_and_a_test() {
    let pitfalls = requirements(&File::read(PITFALLS));
    let listed: Vec<&str> = pitfalls
        .iter()
        .map(|pitfall| pitfall.text.split_once(": ").expect("an ID precedes the rule").0)
        .collect();
    let all: Vec<String> = [("B", 18), ("R", 12), ("M", 20), ("D", 15)]
        .iter()
        .flat_map(|&(kind, count)| (1..=count).map(move |number| format!("{kind}{number}")))
        .collect();
    assert_eq!(listed, all, "{PITFALLS} lists the pitfalls, each once and in order");

    let told = lines_about_pitfalls();
    let missing: Vec<&str> =
        listed.into_iter().filter(|pitfall| !has_word(&told, pitfall)).collect();
    assert!(missing.is_empty(), "no test names the pitfalls {missing:?}");
}

/// What a row says to show it is there: a script, or a test.
#[test]
fn every_test_that_a_pitfall_names_exists() {
    let tree = tree();
    let scripts: String = scripts().map(|script| script.path + "\n").collect();
    for requirement in requirements(&File::read(PITFALLS)) {
        let pitfall = requirement.text;
        let names = requirement.tests;
        assert!(!names.is_empty(), "{pitfall} names no test");
        for name in names {
            let is_there = if name.contains('/') {
                scripts.contains(&format!("/tests/scripts/{name}.txt"))
            } else {
                has_word(&tree, &format!("fn {name}"))
            };
            assert!(is_there, "{pitfall} names {name}, which does not exist");
        }
    }
}
