//! Inspects and loosens the permissions of files.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

/// Returns the sorted paths in `dir` that other users can access, relative to it. `dir` itself is `""`.
///
/// # Panics
///
/// Panics if the directory cannot be read.
#[must_use]
pub fn exposed(dir: &Path) -> Vec<String> {
    let is_exposed = |path: &&PathBuf| {
        fs::metadata(path).is_ok_and(|found| found.permissions().mode() & 0o077 != 0)
    };
    let relative = |path: &PathBuf| Some(path.strip_prefix(dir).ok()?.display().to_string());
    let mut names: Vec<String> = tree(dir).iter().filter(is_exposed).filter_map(relative).collect();
    names.sort();
    names
}

/// Gives `dir`, its entries `names` and their contents the modes that a umask of 022 yields.
///
/// # Panics
///
/// Panics if an entry is missing.
pub fn expose(dir: &Path, names: &[&str]) {
    for path in names.iter().flat_map(|name| tree(&dir.join(name))).chain([dir.to_owned()]) {
        let mode = if path.is_dir() { 0o755 } else { 0o644 };
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("the entry exists");
    }
}

fn tree(path: &Path) -> Vec<PathBuf> {
    let mut paths = vec![path.to_owned()];
    if path.is_dir() {
        for entry in fs::read_dir(path).expect("the directory is readable") {
            paths.extend(tree(&entry.expect("the directory is readable").path()));
        }
    }
    paths
}
