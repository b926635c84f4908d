//! Compiles the libraries that tests load between a server and the C library.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

/// Compiles `NAME.c` into `dir`. If there is no C compiler, prints a notice and returns `None`.
pub(crate) fn build(name: &str, dir: &Path) -> Option<PathBuf> {
    let shim = dir.join(format!("{name}.so"));
    if shim.exists() {
        return Some(shim);
    }
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/e2e/{name}.c"));
    let mut compiler = Command::new("cc");
    compiler.args(["-O1", "-shared", "-fPIC", "-w", "-o"]).arg(&shim).arg(source).arg("-ldl");
    match compiler.status() {
        Ok(status) if status.success() => Some(shim),
        Ok(status) => panic!("the shim does not compile: {status}"),
        Err(error) => {
            eprintln!("SKIPPED: {name}.c needs the C compiler cc: {error}");
            None
        }
    }
}
