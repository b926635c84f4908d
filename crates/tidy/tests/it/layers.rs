//! The modules of the server form layers with one-way dependencies.

use kontiki_tidy::{File, Import, files, imports};

/// Each layer may import only the layers after it.
const LAYERS: &[&str] = &[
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
    "audit",
    "environment",
    "status",
    "shutdown",
    "proto",
    "platform",
];

const SRC: &str = "crates/server/src";

fn violations(files: &[File]) -> Vec<String> {
    let rank = |name: &str| LAYERS.iter().position(|layer| *layer == name);
    let is_downward =
        |it: &Import| rank(&it.from[0]).zip(rank(&it.to)).is_some_and(|(from, to)| from < to);
    let rejected = imports(SRC, files).into_iter().filter(|import| !is_downward(import));
    rejected.map(|it| format!("{} imports {}", it.from.join("::"), it.to)).collect()
}

#[test]
fn server_layers_import_only_lower_layers() {
    let found = violations(&files(SRC, "rs"));
    assert!(found.is_empty(), "imports must follow the order {LAYERS:?}:\n{}", found.join("\n"));
}

/// Checks a small crate in which `code` is the module `state::auth`.
fn violations_of(code: &str) -> Vec<String> {
    let root = "mod api {} mod state; mod net {} mod misc {} \
                pub use api::{kv::Put, Get as Range}; pub use kontiki_tls as tls;";
    let sources = [("lib", root), ("state/mod", "mod auth;"), ("state/auth", code)];
    violations(
        &sources.map(|(stem, text)| File { path: format!("{SRC}/{stem}.rs"), text: text.into() }),
    )
}

#[test]
fn upward_imports_are_found_in_every_form() {
    for code in [
        "use crate::{net::Socket, api::{self, kv}};",
        "use super::{super::api::kv};",
        "use crate::Put;",
        "fn f(_: Vec<crate::Range>) {}",
        "fn f() { assert!(crate::api::is_ready()); }",
        "#[cfg(test)] mod tests; use crate::api::*;",
    ] {
        assert_eq!(violations_of(code), ["state::auth imports api"], "{code}");
    }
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
