//! Makes existing files private.

use std::{fs, io, path::Path};

use crate::platform;

/// See [`Disk::make_private`](crate::Disk::make_private).
pub(crate) fn make_private(dir: &Path, names: &[&str]) {
    let paths = names.iter().map(|name| dir.join(name));
    let exposed: Vec<_> = paths.filter(|path| is_exposed(path)).collect();
    if exposed.is_empty() {
        return;
    }
    // The directory comes first, because only an exposed entry makes the next start repeat this.
    // The caller may lack the right to list it, and then does not own it.
    if has_only(dir, names).unwrap_or(false) {
        log_failure(dir, platform::make_private(dir));
    }
    for path in exposed {
        log_failure(&path, make_tree_private(&path));
    }
}

fn is_exposed(path: &Path) -> bool {
    fs::symlink_metadata(path)
        .is_ok_and(|found| !found.is_symlink() && platform::is_exposed(&found))
}

fn has_only(dir: &Path, names: &[&str]) -> io::Result<bool> {
    for entry in fs::read_dir(dir)? {
        let found = entry?.file_name();
        if !names.iter().any(|name| found == *name) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Continues after a failure, and returns the first one.
fn make_tree_private(path: &Path) -> io::Result<()> {
    let mut result = platform::make_private(path);
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            let path = entry?.path();
            if is_exposed(&path) {
                result = result.and(make_tree_private(&path));
            }
        }
    }
    result
}

fn log_failure(path: &Path, result: io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(
            path = %path.display(), %error,
            "cannot make this path private, so other local users may be able to read it; restrict \
             its permissions, or those of a parent directory",
        );
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use crate::{Disk as _, RealDisk};

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o7777
    }

    fn set_mode(path: &Path, mode: u32) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn new_files_and_directories_are_private_but_existing_parents_are_unchanged() {
        let root = tempfile::tempdir().unwrap();
        set_mode(root.path(), 0o755);
        RealDisk.create_dir_all(&root.path().join("a/b")).unwrap();
        RealDisk.create(&root.path().join("a/file")).unwrap();
        RealDisk.lock(&root.path().join("a/LOCK")).unwrap();
        let modes = ["", "a", "a/b", "a/file", "a/LOCK"].map(|name| mode(&root.path().join(name)));
        assert_eq!(modes, [0o755, 0o700, 0o700, 0o600, 0o600]);
    }

    #[test]
    fn a_directory_becomes_private_only_if_it_has_nothing_else() {
        for (names, expected) in [(&["wal", "other", "missing"][..], 0o2700), (&["wal"], 0o2775)] {
            let root = tempfile::tempdir().unwrap();
            let path = |name| root.path().join(name);
            fs::create_dir(path("wal")).unwrap();
            fs::write(path("wal/1"), "").unwrap();
            fs::write(path("other"), "").unwrap();
            for (name, mode) in [("", 0o2775), ("wal", 0o755), ("wal/1", 0o644), ("other", 0o644)] {
                set_mode(&path(name), mode);
            }
            symlink(path("other"), path("wal/link")).unwrap();
            RealDisk.make_private(root.path(), names);
            assert_eq!(
                ["", "wal", "wal/1"].map(|name| mode(&path(name))),
                [expected, 0o700, 0o600]
            );
            assert_eq!(mode(&path("other")) == 0o600, names.contains(&"other"));
        }
    }

    #[test]
    fn a_directory_without_exposed_entries_is_unchanged() {
        let root = tempfile::tempdir().unwrap();
        set_mode(root.path(), 0o755);
        RealDisk.make_private(root.path(), &["file"]);
        RealDisk.create(&root.path().join("file")).unwrap();
        RealDisk.make_private(root.path(), &["file"]);
        assert_eq!(mode(root.path()), 0o755);
        RealDisk.make_private(&root.path().join("missing"), &["file"]);
    }
}
