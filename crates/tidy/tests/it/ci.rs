//! `.ci/run` runs and lints every test.
//!
//! `cargo test` and `cargo clippy --all-targets` skip a target with `test = false` silently, so the
//! script has to name it.

use std::collections::BTreeMap;

use kontiki_tidy::{File, Target, files, has_word, manifests, root};

/// The targets that only a suite runs.
const OUTSIDE_THE_DEFAULT_TIER: [&str; 1] = [
    "full_disk", // mounts file systems, which requires root
];

/// The functions and tiers of `.ci/run`.
struct Script {
    text: String,
    /// The lines of each function, without comments.
    functions: BTreeMap<String, Vec<String>>,
}

impl Script {
    fn read() -> Self {
        let text = File::read(".ci/run").text.replace("\\\n", " ");
        let mut functions = BTreeMap::new();
        let mut lines = text.lines().map(|line| line.split("# ").next().unwrap_or_default());
        while let Some(line) = lines.next() {
            let Some((name, rest)) = line.split_once("() {") else { continue };
            let body = match rest.strip_suffix("; }") {
                Some(only_line) => vec![only_line.to_owned()],
                None => lines.by_ref().take_while(|line| *line != "}").map(str::to_owned).collect(),
            };
            functions.insert(name.to_owned(), body);
        }
        Self { text, functions }
    }

    /// The lines of a tier's steps, and of all functions and steps that they call.
    fn lines_of(&self, tier: &str) -> Vec<&str> {
        let (_, rest) = self.text.split_once(&format!("readonly {tier}=(")).expect("a tier");
        let (steps, _) = rest.split_once(')').expect("the list of steps ends");
        let mut called: Vec<String> = steps.split(' ').map(|step| format!("step_{step}")).collect();
        let mut lines = Vec::new();
        let mut next = 0;
        while let Some(function) = called.get(next) {
            let body = &self.functions[function];
            lines.extend(body.iter().map(|line| line.trim()));
            for name in self.functions.keys() {
                let as_step = name.replace("step_", ".ci/run ");
                let is_called = |line: &String| has_word(line, name) || has_word(line, &as_step);
                if !called.contains(name) && body.iter().any(is_called) {
                    called.push(name.clone());
                }
            }
            next += 1;
        }
        lines
    }
}

/// If the line runs tests of the whole workspace without a filter, returns the targets that it names.
fn unfiltered_targets(line: &str) -> Option<Vec<&str>> {
    let mut words = line.strip_prefix("cargo test --workspace")?.split_whitespace();
    let mut targets = Vec::new();
    while let Some(word) = words.next() {
        match word {
            "--no-fail-fast" => {}
            "--test" => targets.push(words.next()?),
            _ => return None,
        }
    }
    Some(targets)
}

fn names_target(line: &str, name: &str) -> bool {
    has_word(line, &format!("--test {name}"))
}

fn targets() -> Vec<Target> {
    manifests().into_iter().flat_map(|manifest| manifest.targets).collect()
}

fn skipped_test_targets() -> impl Iterator<Item = Target> {
    targets().into_iter().filter(|target| target.kind == "test" && !target.is_tested)
}

#[test]
fn every_test_target_is_run() {
    let script = Script::read();
    let runs: Vec<_> =
        script.lines_of("default").into_iter().filter_map(unfiltered_targets).collect();
    assert!(runs.iter().any(Vec::is_empty), "the default tier must run the README's command");
    for Target { name, path, .. } in skipped_test_targets() {
        if OUTSIDE_THE_DEFAULT_TIER.contains(&name.as_str()) {
            let is_run = |line: &&str| line.starts_with("cargo test") && names_target(line, &name);
            assert!(script.lines_of("suites").iter().any(is_run), "no suite runs {path}");
        } else {
            let is_run = runs.iter().any(|targets| targets.contains(&name.as_str()));
            assert!(is_run, "the default tier does not run all of {path}; add `--test {name}`");
        }
    }
}

#[test]
fn every_test_target_is_linted() {
    let script = Script::read();
    let mut lints = script.lines_of("default");
    assert!(lints.iter().any(|line| line.contains("clippy=(cargo clippy --workspace ")));
    lints.retain(|line| line.starts_with("\"${clippy[@]}\"") && line.ends_with("-- -D warnings"));
    // `--all-targets` overrides `--test`.
    let (all, named): (Vec<&str>, Vec<&str>) =
        lints.iter().partition(|line| line.contains("--all-targets"));
    assert!(!all.is_empty(), "the default tier must run clippy with `--all-targets`");
    for Target { name, path, .. } in skipped_test_targets() {
        let is_linted = named.iter().any(|line| names_target(line, &name));
        assert!(is_linted, "clippy skips {path}; add `--test {name}`");
    }
}

/// Cargo also skips a target that needs a disabled feature, and the `#[test]` functions of an
/// example, or of a library or program with `test = false`.
#[test]
fn no_test_is_in_a_target_that_cargo_skips() {
    for Target { kind, path, is_tested, required_features, .. } in targets() {
        if kind == "test" {
            // Naming a target without its features is an error, so that cannot go unnoticed.
            assert!(!is_tested || required_features.is_empty(), "{path} must not require features");
        } else if !is_tested && kind != "custom-build" {
            let dir = path.strip_suffix("/main.rs").or_else(|| path.strip_suffix("/lib.rs"));
            for file in dir.map_or_else(|| vec![File::read(&path)], |dir| files(dir, "rs")) {
                let is_test =
                    |line: &str| line.contains("#[test]") || line.contains("#[tokio::test");
                let has_tests = file.code_lines().any(|(_, line)| is_test(line));
                assert!(!has_tests, "{} has tests, but {path} is not tested", file.path);
            }
        }
    }
}

/// Without it, every fresh build of the tests compiles a protobuf compiler first.
#[test]
fn the_output_of_protoc_is_recorded_for_the_locked_etcd_client() {
    let lock = File::read("Cargo.lock").text;
    let (_, rest) = lock.split_once("name = \"etcd-client\"\nversion = \"").expect("it is locked");
    let (version, _) = rest.split_once('"').expect("the version ends");
    let recording = format!("tools/protoc/recorded/etcd-client-{version}.bin");
    assert!(root().join(&recording).is_file(), "{recording} is missing; see tools/protoc/protoc");
}
