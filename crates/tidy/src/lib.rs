//! Helpers for the repository checks.
//!
//! The tests in `tests/` enforce the rules in ARCHITECTURE.md and CONTRIBUTING.md. This library
//! only reads and parses files. If a rule is harmful in one place, add an exception with a reason
//! instead of deleting the rule.

mod coverage;
mod imports;
mod manifests;
mod markdown;

use std::{
    fs,
    path::{Path, PathBuf},
};

pub use coverage::{Requirement, requirements};
pub use imports::{Import, imports};
pub use manifests::{Manifest, Target, manifests};
pub use markdown::{anchors, links};

/// The root of the repository.
#[must_use]
pub fn root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.ancestors().nth(2).unwrap_or(here).to_owned()
}

/// A file of the repository.
#[derive(Clone, Debug)]
pub struct File {
    /// The path relative to the repository root, with forward slashes.
    pub path: String,
    /// The contents.
    pub text: String,
}

impl File {
    /// Reads a file, given its path relative to the repository root.
    ///
    /// # Panics
    ///
    /// Panics if the file is missing or is not UTF-8.
    #[must_use]
    pub fn read(path: &str) -> Self {
        let text = fs::read_to_string(root().join(path));
        let text = text.unwrap_or_else(|error| panic!("{path} cannot be read: {error}"));
        Self { path: path.to_owned(), text }
    }

    /// The number of lines.
    #[must_use]
    pub fn line_count(&self) -> usize {
        self.text.lines().count()
    }

    /// The text before the unit tests, which by convention are the last module of a file.
    #[must_use]
    pub fn without_tests(&self) -> &str {
        self.text.split("#[cfg(test)]").next().unwrap_or_default()
    }

    /// The lines that are not comments, with their line numbers.
    pub fn code_lines(&self) -> impl Iterator<Item = (usize, &str)> {
        (1..).zip(self.text.lines()).filter(|(_, line)| !line.trim_start().starts_with("//"))
    }
}

/// Returns the files below `dir` with the given extension, sorted. Skips build directories.
///
/// # Panics
///
/// Panics if a file cannot be read.
#[must_use]
pub fn files(dir: &str, extension: &str) -> Vec<File> {
    let mut paths = Vec::new();
    walk(&root().join(dir), extension, &mut paths);
    paths.sort();
    paths
        .iter()
        .map(|path| {
            let path = path.strip_prefix(root()).unwrap_or(path);
            File::read(&path.to_string_lossy().replace('\\', "/"))
        })
        .collect()
}

fn walk(dir: &Path, extension: &str, paths: &mut Vec<PathBuf>) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for path in entries.flatten().map(|entry| entry.path()) {
        let is_build = path.file_name().is_some_and(|name| name == "target" || name == ".git");
        if path.is_dir() && !is_build {
            walk(&path, extension, paths);
        } else if path.extension().is_some_and(|found| found == extension) {
            paths.push(path);
        }
    }
}

/// Returns every UTF-8 file in the repository, sorted. Skips symlinks and generated directories.
#[must_use]
pub fn text_files() -> Vec<File> {
    const GENERATED: [&str; 6] =
        [".git", "target", "node_modules", "runs", "kontiki-data", "sqlite-data"];
    let (mut found, mut pending) = (Vec::new(), vec![String::new()]);
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(root().join(&dir)).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if GENERATED.contains(&name.as_str()) || entry.path().is_symlink() {
                continue;
            }
            if entry.path().is_dir() {
                pending.push(format!("{dir}{name}/"));
            } else if let Ok(text) = fs::read_to_string(entry.path()) {
                found.push(File { path: format!("{dir}{name}"), text });
            }
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    found
}

/// The sources of all crates, tests included.
#[must_use]
pub fn sources() -> Vec<File> {
    [files("crates", "rs"), files("tools", "rs")].concat()
}

/// Returns the distinct inline code spans of a page, excluding fenced blocks.
#[must_use]
pub fn quoted(page: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut is_fenced = false;
    for line in page.lines() {
        if line.trim_start().starts_with("```") {
            is_fenced = !is_fenced;
        }
        if is_fenced {
            continue;
        }
        for (at, part) in line.split('`').enumerate() {
            let part = part.to_owned();
            if at % 2 == 1 && !found.contains(&part) {
                found.push(part);
            }
        }
    }
    found
}

/// Whether `name` occurs in `text` as a whole word.
#[must_use]
pub fn has_word(text: &str, name: &str) -> bool {
    let is_part = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(name).any(|(at, _)| {
        let before = text[..at].chars().next_back();
        let after = text[at + name.len()..].chars().next();
        !before.is_some_and(is_part) && !after.is_some_and(is_part)
    })
}
