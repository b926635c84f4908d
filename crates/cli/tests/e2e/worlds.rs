//! The arguments and output of `kontiki labs` and `kontiki sim`.

use std::{fs, path::Path};

use crate::servers::kontiki;

/// A file of the simulator crate, relative to this crate.
const FOUND: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../sim/tests/found/a_deposed_leader_may_still_change_members.scn"
);

fn printed(args: &[&str]) -> String {
    let output = kontiki(args);
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The lines that begin with a time.
fn events(text: &str) -> usize {
    let is_event = |line: &&str| {
        line.split_once(" s  ").is_some_and(|(time, _)| time.trim().parse::<f64>().is_ok())
    };
    text.lines().filter(is_event).count()
}

#[test]
fn lab_part_selection_is_case_insensitive() {
    for part in ["2A", "2a"] {
        let table = printed(&["labs", part, "--runs", "1"]);
        let scenarios: Vec<&str> =
            table.lines().filter_map(|line| line.split(' ').next()?.strip_suffix("_2a")).collect();
        assert_eq!(scenarios, ["initial_election", "reelection", "many_election"], "{table}");
    }
}

#[test]
fn a_trace_shows_every_event_of_a_run() {
    let traced = printed(&["labs", "reelection_2a", "--seed", "7", "--trace"]);
    assert!(traced.starts_with("reelection_2a, 3 servers, seed 7\n"), "{traced}");
    for told in ["--- n1 starts", "RequestVote", "leader", "is partitioned", "\npassed\n"] {
        assert!(traced.contains(told), "{told}: {traced}");
    }
    // A failure report would show only the last events.
    assert!(200 < events(&traced), "{traced}");
    let untraced = printed(&["labs", "reelection_2a", "--seed", "7"]);
    assert_eq!(events(&untraced), 0, "{untraced}");
}

#[test]
fn a_replay_can_be_traced() {
    let traced = printed(&["sim", "--replay", FOUND, "--trace"]);
    assert!(traced.ends_with(": passed\n") && 200 < events(&traced), "{traced}");
    assert_eq!(events(&printed(&["sim", "--replay", FOUND])), 0);
}

#[test]
fn a_run_is_rendered_and_traced_to_the_requested_paths() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (page, trace, log) = (path("run.html"), path("run.jsonl"), path("run.log"));
    let files = ["--picture", &page, "--trace", &trace, "--shiviz", &log];
    let told = printed(&[&["labs", "reelection_2a", "--seed", "7"], &files[..]].concat());
    assert_eq!(events(&told), 0, "{told}");
    let read = |path: &str| {
        assert!(told.contains(&format!("wrote {path}\n")), "{told}");
        fs::read_to_string(path).unwrap()
    };
    let (page, trace, log) = (read(&page), read(&trace), read(&log));
    assert!(page.contains(&trace), "the page holds the trace");
    assert_eq!(trace.matches("\"role\":\"leader\"").count(), 3, "two elections after the first");
    assert!(trace.ends_with("\"event\":\"end\"}\n"));
    assert!(log.starts_with("--- n1 starts\nn1 {\"n1\": 1}\n"), "{log}");
    let mistaken = kontiki(&["sim", "--replay", &path("run.jsonl")]);
    assert!(String::from_utf8_lossy(&mistaken.stderr).contains("is a trace, not a scenario"));
    // A saved regression scenario can be rendered too.
    let replayed = path("found.html");
    printed(&["sim", "--replay", FOUND, "--picture", &replayed]);
    assert!(fs::read_to_string(replayed).unwrap().contains("\"event\":\"power_loss\""));
}

#[test]
fn a_lab_part_after_the_trace_flag_is_not_parsed_as_a_path() {
    let traced = printed(&["labs", "--seed", "7", "--trace", "2A"]);
    assert!(traced.contains("reelection_2a, 3 servers, seed 7\n"), "{traced}");
    assert!(!Path::new("2A").exists());
}

#[test]
fn all_lab_runs_are_included_in_the_report() {
    let dir = tempfile::tempdir().unwrap();
    let page = dir.path().join("labs.html");
    printed(&["labs", "2A", "--runs", "3", "--report", page.to_str().unwrap()]);
    let page = fs::read_to_string(page).unwrap();
    for told in ["9 runs of 3 scenarios, all passed", "2A elections", "many_election_2a", "seed "] {
        assert!(page.contains(told), "{told}: {page}");
    }
}

#[test]
fn invalid_rendering_options_are_rejected_before_the_run() {
    for (args, told) in [
        (&["sim", "--seeds", "2", "--open"][..], "show a single run"),
        (&["labs", "2A", "--picture", "/nowhere/run.html"], "cannot write /nowhere/run.html"),
        (&["labs", "2A", "--report", "/nowhere/labs.html"], "cannot write /nowhere/labs.html"),
        (&["labs", "2A", "--jobs", "2", "--shiviz", "/nowhere/log"], "traced runs are sequential"),
        (&["labs", "2Z", "--picture", "/nowhere/run.html"], "unknown scenario 2Z"),
    ] {
        let output = kontiki(args);
        let complaint = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{args:?}: {complaint}");
        assert!(complaint.contains(told), "{args:?}: {complaint}");
    }
}
