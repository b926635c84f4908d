//! How the code reads.

use kontiki_tidy::{File, files, has_word, sources};

/// This crate names what it bans.
fn is_tidy(file: &File) -> bool {
    file.path.starts_with("crates/tidy/")
}

#[test]
fn every_module_has_a_header() {
    for file in sources() {
        let first = file.text.lines().next().unwrap_or_default();
        assert!(first.starts_with("//! "), "{} does not begin with `//! `", file.path);
    }
}

/// Words that mean "not finished", "not looked at", or "hope".
#[test]
fn banned_words_do_not_occur() {
    let banned = [
        "#[ignore",
        "```ignore",
        "todo!(",
        "unimplemented!(",
        "dbg!(",
        "FIXME",
        "XXX",
        "#[allow(",
        "#![allow(",
    ];
    for file in sources().into_iter().filter(|file| !is_tidy(file)) {
        for (number, line) in (1..).zip(file.text.lines()) {
            // What test binaries share is not used by each of them, so it cannot be expected.
            let is_shared = file.path.contains("/tests/") && line.contains("allow(dead_code");
            for word in banned.iter().filter(|_| !is_shared) {
                assert!(!line.contains(word), "{}:{number} contains {word}", file.path);
            }
            let is_open = has_word(line, "TODO") && !line.contains("TODO(#");
            assert!(!is_open, "{}:{number} has a TODO without an issue", file.path);
        }
    }
}

/// A starting child process keeps its parent's listeners open, so a concurrent test could not restart
/// a node on the same port.
#[test]
fn the_main_test_binaries_of_the_library_start_no_process() {
    let tests = ["it", "clusters", "support"]
        .map(|dir| files(&format!("crates/kontiki/tests/{dir}"), "rs"));
    assert!(tests.iter().all(|files| !files.is_empty()));
    for file in tests.into_iter().flatten() {
        for (number, line) in file.code_lines() {
            let starts = ["Command::new", "Process", "Worker::start"]
                .iter()
                .any(|name| has_word(line, name))
                || line.contains("example(");
            assert!(!starts, "{}:{number} belongs in tests/examples.rs", file.path);
        }
    }
}

/// The kernel may assign the port of a closed socket again, even to the next call.
#[test]
fn no_socket_is_bound_only_to_learn_a_port() {
    for file in sources().into_iter().filter(|file| !is_tidy(file)) {
        for (number, line) in file.code_lines() {
            let is_closed =
                line.split_once("::bind(").is_some_and(|it| it.1.contains(".local_addr()"));
            assert!(!is_closed, "{}:{number} must keep the socket, or use `free_ports`", file.path);
        }
    }
}

/// Tests of logic do not wait for time to pass: they say what time it is. Tests of real
/// processes poll with a deadline, and are not asked here. Three files of the product wait for the
/// real system; their tests do not.
#[test]
fn logic_tests_do_not_sleep() {
    let logic = ["raft", "disk", "log", "store", "sim"];
    for file in sources() {
        let is_measured = file.path.contains("/benches/");
        let is_logic = logic.iter().any(|dir| file.path.starts_with(&format!("crates/{dir}/")));
        let waits_for_system = [
            "crates/disk/src/reclaim/background.rs",
            "crates/disk/src/retry.rs",
            "crates/sim/src/user/run.rs",
        ]
        .contains(&&*file.path);
        if is_measured || !is_logic || waits_for_system {
            continue;
        }
        for (number, line) in file.code_lines() {
            for call in ["thread::sleep", "time::sleep"] {
                assert!(!line.contains(call), "{}:{number} sleeps", file.path);
            }
        }
    }
}

/// The protocol and the whole node around it take time, chance and files as arguments.
#[test]
fn deterministic_code_uses_no_io_clock_or_randomness() {
    let banned = [
        "Instant",
        "SystemTime",
        "thread",
        "fs",
        "File",
        "TcpStream",
        "UdpSocket",
        "HashMap",
        "HashSet",
        "Mutex",
        "RwLock",
        "tokio",
        "async",
        "await",
        "unsafe",
    ];
    let core = files("crates/raft/src", "rs");
    let mut node = files("crates/kontiki/src/node_logic", "rs");
    node.extend(files("crates/kontiki/src/machine", "rs"));
    assert!(!core.is_empty() && !node.is_empty(), "a deterministic directory has moved");
    // Unit tests of the node logic may use the runtime's channels.
    let node = node.into_iter().map(|file| File { text: file.without_tests().to_owned(), ..file });
    for file in core.into_iter().chain(node) {
        for (number, line) in file.code_lines() {
            for word in banned {
                assert!(!has_word(line, word), "{}:{number} knows {word}", file.path);
            }
        }
    }
}

/// What is written for people must not depend on the machine that it was written on.
#[test]
fn no_machine_specific_paths_occur() {
    let pages = files("docs", "md")
        .into_iter()
        .chain(["README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "CHANGELOG.md"].map(File::read));
    for file in pages.chain(sources()).filter(|file| !is_tidy(file)) {
        for (number, line) in (1..).zip(file.text.lines()) {
            for path in ["/home/", "/root/", "/work/", "/Users/"] {
                assert!(!line.contains(path), "{}:{number} names {path}", file.path);
            }
        }
    }
}
