//! Who may know whom, and what each crate may use (ARCHITECTURE.md, "Crates").

use std::fs;

use kontiki_tidy::{File, Manifest, files, manifests, root};

/// Of our own crates, each may know these, and no others. Arrows point downwards only.
const ARROWS: &[(&str, &[&str])] = &[
    ("raft", &[]),
    ("disk", &[]),
    ("log", &["kontiki-raft", "kontiki-disk"]),
    ("tls", &[]),
    ("kontiki", &["kontiki-raft", "kontiki-log", "kontiki-disk", "kontiki-tls"]),
    ("sqlite", &["kontiki"]),
    ("redb", &["kontiki"]),
    ("http", &["kontiki"]),
    ("store", &["kontiki-disk"]),
    ("server", &["kontiki", "kontiki-store", "kontiki-tls"]),
    (
        "sim",
        &[
            "kontiki-raft",
            "kontiki-disk",
            "kontiki-log",
            "kontiki",
            "kontiki-store",
            "kontiki-server",
        ],
    ),
    ("cli", &["kontiki", "kontiki-http", "kontiki-server", "kontiki-sim"]),
    ("test-support", &["kontiki-disk"]),
    ("tidy", &[]),
    ("bench/server", &["kontiki", "kontiki-test-support", "kontiki-tls"]),
    ("model-check", &["kontiki-raft"]),
    ("mutants", &["kontiki-server", "kontiki-sim"]),
];

fn is_ours(name: &str) -> bool {
    name == "kontiki" || name.starts_with("kontiki-")
}

#[test]
fn crates_depend_only_on_lower_layers() {
    for Manifest { dir, dependencies, .. } in manifests() {
        let row = ARROWS
            .iter()
            .find(|(name, _)| dir.split_once('/').is_some_and(|(_, rest)| rest == *name));
        let (_, allowed) = row.unwrap_or_else(|| panic!("{dir} has no row in ARROWS"));
        for name in dependencies.iter().filter(|name| is_ours(name)) {
            assert!(allowed.contains(&name.as_str()), "{dir} must not depend on {name}");
        }
    }
}

/// Users who simulate only their own application must not have to build the server or the store.
#[test]
fn the_server_and_the_store_are_optional_dependencies_of_the_simulator() {
    let sim = manifests().into_iter().find(|manifest| manifest.dir == "crates/sim");
    let sim = sim.expect("kontiki-sim is a member");
    let is_optional =
        |line: &&str| line.starts_with("kontiki-server") || line.starts_with("kontiki-store");
    for line in sim.section("dependencies").filter(is_optional) {
        assert!(line.contains("optional = true"), "{line}");
    }
    assert!(sim.section("features").any(|line| line == r#"default = ["store"]"#));
}

#[test]
fn the_protocol_has_at_most_three_dependencies() {
    let raft = manifests().into_iter().find(|manifest| manifest.dir == "crates/raft");
    let used = raft.expect("kontiki-raft is a member").dependencies;
    assert!(used.len() <= 3, "kontiki-raft uses {used:?}");
}

#[test]
fn each_dependency_has_a_reason() {
    for manifest in manifests() {
        let headers = manifest.file.text.lines().filter_map(|line| line.strip_prefix('['));
        let sections = headers.filter_map(|header| header.strip_suffix(']'));
        for section in sections.filter(|section| section.ends_with("dependencies")) {
            let mut has_heading = false;
            for line in manifest.section(section) {
                // A comment speaks for the lines below it, up to the next empty one.
                has_heading = (has_heading && !line.is_empty()) || line.starts_with('#');
                let is_dependency = line.starts_with(|first: char| first.is_ascii_alphabetic());
                if is_dependency {
                    let is_explained = has_heading || line.contains(" # ");
                    assert!(is_explained, "{}: {line}", manifest.file.path);
                }
            }
        }
    }
}

#[test]
fn every_crate_inherits_the_workspace_lints() {
    for manifest in manifests() {
        assert!(
            manifest.section("lints").any(|line| line == "workspace = true"),
            "{} gets no lint without `[lints] workspace = true`",
            manifest.file.path,
        );
    }
}

/// Clippy reads the nearest clippy.toml only: a crate's own must repeat the root's.
#[test]
fn crate_clippy_settings_include_the_workspace_settings() {
    let common = File::read("clippy.toml");
    for manifest in manifests() {
        let path = format!("{}/clippy.toml", manifest.dir);
        if !root().join(&path).is_file() {
            continue;
        }
        let own = File::read(&path);
        for line in common.text.lines().filter(|line| !line.trim().is_empty()) {
            assert!(own.text.lines().any(|found| found == line), "{path} lacks: {line}");
        }
    }
}

/// A feature flag is a second program that nobody tests.
#[test]
fn the_deterministic_crates_have_no_features() {
    for manifest in manifests() {
        let is_free = !["crates/raft", "crates/disk", "crates/log", "crates/store"]
            .contains(&manifest.dir.as_str());
        assert!(is_free || !manifest.has_features, "{} has features", manifest.dir);
    }
}

#[test]
fn each_workspace_member_has_a_description() {
    let workspace = File::read("Cargo.toml");
    for manifest in manifests() {
        let member = format!("\"{}\",", manifest.dir);
        let line = workspace.text.lines().find(|line| line.trim().starts_with(&member));
        let line = line.unwrap_or_else(|| panic!("{member} is not a workspace member"));
        assert!(line.contains("# "), "{member} has no comment that states its purpose");
        assert!(
            manifest.file.text.contains("\ndescription = \""),
            "{} has no description",
            manifest.file.path,
        );
    }
}

/// Every file on disk is reached through the `Disk` trait, so that the simulator can stand in
/// for it: what stores data opens no file by itself, and nobody else syncs.
#[test]
fn only_the_disk_crate_touches_files() {
    let stores = ["crates/log/src/", "crates/store/src/", "crates/raft/src/"];
    let syncs = [
        "crates/disk/",
        "crates/log/",
        "crates/store/",
        "crates/sqlite/src/files/location.rs", // it syncs a replacement through a disk
        "crates/sqlite/src/wal.rs",            // SQLite opens its own files
        "crates/redb/src/backend.rs",          // it passes redb's syncs to a disk
        "crates/redb/src/waiting.rs",          // it passes them to that backend
        "crates/sim/",
        "crates/test-support/",
        "crates/tidy/",
        "crates/cli/src/platform.rs", // a backup is no data of a server
        "crates/server/src/archive/remote.rs", // nor is an archive
    ];
    for file in files("crates", "rs") {
        let code = File { text: file.without_tests().to_owned(), ..file.clone() };
        for (number, line) in code.code_lines() {
            let place = format!("{}:{number}", file.path);
            if stores.iter().any(|dir| file.path.starts_with(dir)) {
                for word in ["std::fs", "File::open", "OpenOptions"] {
                    assert!(!line.contains(word), "{place} uses {word}, not the disk");
                }
            }
            let is_test =
                ["/tests/", "/examples/", "/benches/"].iter().any(|dir| file.path.contains(dir));
            if !is_test && !syncs.iter().any(|dir| file.path.starts_with(dir)) {
                for call in [".sync_data(", ".sync_all(", "fdatasync(", "fsync("] {
                    assert!(!line.contains(call), "{place} calls {call}");
                }
            }
        }
    }
}

/// Only the server speaks protobuf, and only one of its files knows etcd's error texts.
#[test]
fn etcd_error_strings_are_defined_in_one_file() {
    let knowing: Vec<String> = files("crates", "rs")
        .into_iter()
        .filter(|file| file.path.contains("/src/") && !file.path.starts_with("crates/tidy/"))
        .filter(|file| !file.path.ends_with("/tests.rs"))
        .filter(|file| file.without_tests().contains("\"etcdserver: "))
        .map(|file| file.path)
        .collect();
    assert!(knowing.len() <= 1, "etcd's error strings are in {knowing:?}");
}

#[test]
fn the_ci_script_is_executable() {
    let run = root().join(".ci/run");
    assert!(run.is_file(), ".ci/run exists");
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt as _;
        let mode = fs::metadata(run).expect("the file exists").permissions().mode();
        assert!(mode & 0o111 != 0, ".ci/run is executable");
    }
}
