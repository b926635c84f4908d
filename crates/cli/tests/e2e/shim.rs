//! Compiles the libraries that tests load between a server and the C library.

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::Command,
};

use crate::servers::Servers;

/// Compiles `NAME.c` into `dir`.
pub(crate) fn build(name: &str, dir: &Path) -> PathBuf {
    let shim = dir.join(format!("{name}.so"));
    if shim.exists() {
        return shim;
    }
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/e2e/{name}.c"));
    let mut compiler = Command::new("cc");
    compiler
        .args(["-std=gnu23", "-O1", "-shared", "-fPIC", "-w", "-o"])
        .arg(&shim)
        .arg(source)
        .arg("-ldl");
    let status = compiler.status().expect("the tests need the C compiler `cc`");
    assert!(status.success(), "the shim does not compile: {status}");
    shim
}

/// The wall clock of one server.
pub(crate) struct WallClock(File);

impl WallClock {
    /// Call it before the server starts.
    pub(crate) fn of(servers: &mut Servers, index: usize) -> Self {
        let dir = servers.dir.path().to_owned();
        let shim = build("wrong_clock", &dir);
        let path = dir.join(format!("clock-{index}"));
        let clock = Self(File::create(&path).unwrap());
        clock.set(0);
        servers.set_env(index, "LD_PRELOAD", shim.display().to_string());
        servers.set_env(index, "WRONG_CLOCK", path.display().to_string());
        clock
    }

    pub(crate) fn set(&self, seconds_ahead: i64) {
        self.0.set_len(((1 << 26) + seconds_ahead).try_into().unwrap()).unwrap();
    }
}
