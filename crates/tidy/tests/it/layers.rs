//! The modules of the server, the library, the CLI and the simulator form layers with one-way dependencies.

use kontiki_tidy::{File, Import, files, imports};

/// Each layer may import only the layers after it.
const SERVER_LAYERS: &[&str] = &[
    "simulation",
    "server",
    "tasks",
    "api",
    "state",
    "archive",
    "storage",
    "net",
    "telemetry",
    "error",
    "config",
    "memory",
    "audit",
    "environment",
    "status",
    "shutdown",
    "proto",
    "printable",
    "platform",
];

const LIBRARY_LAYERS: &[&str] = &[
    // These only re-export items, and nothing may import them.
    "groups",
    "health",
    "protocol",
    "session",
    "state",
    "unstable",
    "testing",
    "remote",
    "db",
    "typed",
    "multi",
    "standalone",
    "api",
    "runtime",
    "metrics",
    "transport",
    "backup",
    "node_logic",
    "codec",
    "machine",
    "storage",
    "error",
    "state_kind",
    "clock",
    "platform",
];

const CLI_LAYERS: &[&str] = &[
    "root",
    "dev",
    "serve",
    "pod",
    "rebuild",
    "bench",
    "simulator",
    "health",
    "admin",
    "commands",
    "undo",
    "migration",
    "stop_check",
    "job",
    "completion",
    "help",
    "arguments",
    "archive_source",
    "client",
    "password",
    "output",
    "progress",
    "key_range",
    "go_literal",
    "supervisor",
    "opener",
    "text_file",
    "shell",
    "time",
    "duration",
    "size",
    "platform",
    "program",
    "failure",
];

const SIMULATOR_LAYERS: &[&str] = &[
    "user", "identity", "groups", "labs", "book", "server", "swarm", "scenario", "world",
    "stepped", "check", "report", "workload", "kernel",
];

const SRC: &str = "crates/server/src";

fn violations(src: &str, layers: &[&str], files: &[File]) -> Vec<String> {
    let rank = |name: &str| layers.iter().position(|layer| *layer == name);
    let is_downward =
        |it: &Import| rank(&it.from[0]).zip(rank(&it.to)).is_some_and(|(from, to)| from < to);
    let rejected = imports(src, files).into_iter().filter(|import| !is_downward(import));
    rejected.map(|it| format!("{} imports {}", it.from.join("::"), it.to)).collect()
}

#[test]
fn server_layers_import_only_lower_layers() {
    let found = violations(SRC, SERVER_LAYERS, &files(SRC, "rs"));
    assert!(found.is_empty(), "imports must follow {SERVER_LAYERS:?}:\n{}", found.join("\n"));
}

/// The one exception is released API: `StateMachine::configure` takes a `Builder`.
#[test]
fn library_layers_import_only_lower_layers() {
    let src = "crates/kontiki/src";
    let found = violations(src, LIBRARY_LAYERS, &files(src, "rs"));
    assert_eq!(found, ["machine imports api"], "imports must follow {LIBRARY_LAYERS:?}");
}

#[test]
fn cli_layers_import_only_lower_layers() {
    let src = "crates/cli/src";
    let found = violations(src, CLI_LAYERS, &files(src, "rs"));
    assert!(found.is_empty(), "imports must follow {CLI_LAYERS:?}:\n{}", found.join("\n"));
}

/// The one exception replays scenario files: `swarm::play` passes those of the server on to it.
#[test]
fn simulator_layers_import_only_lower_layers() {
    let src = "crates/sim/src";
    let found = violations(src, SIMULATOR_LAYERS, &files(src, "rs"));
    assert_eq!(found, ["swarm imports server"], "imports must follow {SIMULATOR_LAYERS:?}");
}

/// Checks a small crate in which `code` is the module `state::auth`.
fn violations_of(code: &str) -> Vec<String> {
    let root = "mod api {} mod state; mod net {} mod misc {} \
                mod status { pub use crate::api::Lease; } mod tasks { pub struct Job; } \
                pub use {status::*, tasks::*}; \
                pub use api::{kv::Put, Get as Range}; pub use kontiki_tls as tls;";
    let sources = [("lib", root), ("state/mod", "mod auth;"), ("state/auth", code)];
    let files =
        sources.map(|(stem, text)| File { path: format!("{SRC}/{stem}.rs"), text: text.into() });
    let mut found = violations(SRC, SERVER_LAYERS, &files);
    found.retain(|it| it.starts_with("state::auth"));
    found
}

#[test]
fn upward_imports_are_found_in_every_form() {
    for code in [
        "use crate::{net::Socket, api::{self, kv}};",
        "use super::{super::api::kv};",
        "use crate::Put;",
        "use crate::Lease;",
        "fn f(_: Vec<crate::Range>) {}",
        "fn f() { assert!(crate::api::is_ready()); }",
        "#[cfg(test)] mod tests; use crate::api::*;",
    ] {
        assert_eq!(violations_of(code), ["state::auth imports api"], "{code}");
    }
    assert_eq!(violations_of("use crate::Job;"), ["state::auth imports tasks"]);
    assert_eq!(violations_of("use crate::*;"), ["state::auth imports *"]);
    assert_eq!(violations_of("use crate::misc;"), ["state::auth imports misc"]);
}

#[test]
fn tests_docs_and_downward_imports_are_allowed() {
    for code in [
        "use crate::{net::Socket, state::Service, tls};",
        "use super::api;",
        "/// See [`crate::api`].\npub(crate) fn f() {}",
        "#[cfg(test)] mod tests { use crate::api; }",
    ] {
        assert!(violations_of(code).is_empty(), "{code}");
    }
}
