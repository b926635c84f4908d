//! Finds out which commit is built, for `kontiki version`.
//!
//! A package has a file of cargo's that says so, a checkout its repository, an archive neither: then
//! the version is all there is. Builds for tests leave it out, for they would be due after each commit.

use std::{env, fs, process::Command};

use memchr as _; // Cargo.toml depends on it only to select its features

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let version = env::var("CARGO_PKG_VERSION").unwrap_or_default();
    let commit = of_package().or_else(|| is_release().then(of_repository).flatten());
    let commit = commit.map(|commit| format!(" ({commit:.10})")).unwrap_or_default();
    // `cargo run` also sets this variable, and the server would take `KONTIKI_*` for a setting.
    println!("cargo:rustc-env=BUILD_VERSION={version}{commit}");
}

fn is_release() -> bool {
    env::var("PROFILE").is_ok_and(|profile| profile == "release")
}

/// What `cargo package` has written down: `{"git": {"sha1": "…"}}`.
fn of_package() -> Option<String> {
    let text = fs::read_to_string(".cargo_vcs_info.json").ok()?;
    text.split('"').skip_while(|word| *word != "sha1").nth(2).map(str::to_owned)
}

/// The one that is checked out, if the repository around this directory is ours.
fn of_repository() -> Option<String> {
    let git = |args: &[&str]| {
        let output = Command::new("git").args(args).output().ok()?;
        output.status.success().then(|| String::from_utf8(output.stdout).ok())?
    };
    if git(&["rev-parse", "--show-prefix"])?.trim() != "crates/cli/" {
        return None;
    }
    // It changes with each commit and checkout.
    if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"])
        && fs::exists(log.trim()).is_ok_and(|exists| exists)
    {
        println!("cargo:rerun-if-changed={}", log.trim());
    }
    git(&["rev-parse", "HEAD"]).map(|commit| commit.trim().to_owned())
}
