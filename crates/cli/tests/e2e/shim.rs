//! Compiles the libraries that tests load between a server and the C library.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

/// Compiles `NAME.c` into `dir`.
pub(crate) fn build(name: &str, dir: &Path) -> PathBuf {
    let shim = dir.join(format!("{name}.so"));
    if shim.exists() {
        return shim;
    }
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/e2e/{name}.c"));
    let mut compiler = Command::new("cc");
    compiler.args(["-O1", "-shared", "-fPIC", "-w", "-o"]).arg(&shim).arg(source).arg("-ldl");
    let status = compiler.status().expect("the tests need the C compiler `cc`");
    assert!(status.success(), "the shim does not compile: {status}");
    shim
}
