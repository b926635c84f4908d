//! The mutated copy of the workspace, and the executables built from it.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs, panic,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
};

use serde_json::Value;

use crate::{
    Result, catalog,
    weave::{self, Sources, Woven},
};

/// What the workspace members and their tests read.
pub const COPIED: [&str; 5] = ["crates", "docs", "examples", "tools", "README.md"];

/// The directory of the copied files, next to the copy's manifest.
///
/// The copy shares the target directory to reuse compiled dependencies. Cargo identifies a member
/// by its path within the workspace, so this prefix keeps mutated and original artifacts apart.
const PREFIX: &str = "mutated";

/// The name and `main` of each simulation. They are added to `kontiki-sim` as examples.
const DRIVERS: [(&str, &str); 4] = [
    ("sim", include_str!("../drivers/sim.rs")),
    ("server", include_str!("../drivers/server.rs")),
    ("identity", include_str!("../drivers/identity.rs")),
    ("groups", include_str!("../drivers/groups.rs")),
];

fn root() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().nth(2).unwrap_or(package)
}

/// Weaves the whole catalog into the repository's sources, in memory.
///
/// # Errors
///
/// If a source file cannot be read or parsed.
pub fn weave_catalog() -> Result<Woven> {
    let crates: BTreeSet<_> = catalog::all().map(|mutant| mutant.krate).collect();
    thread::scope(|scope| {
        let threads: Vec<_> =
            crates.iter().map(|krate| scope.spawn(|| weave_crate(krate))).collect();
        let mut all = Woven::default();
        for thread in threads {
            let woven = thread.join().unwrap_or_else(|payload| panic::resume_unwind(payload))?;
            all.sources.extend(woven.sources);
            all.stale.extend(woven.stale);
        }
        Ok(all)
    })
}

fn weave_crate(krate: &str) -> Result<Woven> {
    let mut sources = Sources::new();
    for path in list_files(root(), &Path::new("crates").join(krate).join("src"))? {
        let is_test = path.iter().any(|part| part == "tests" || part == "tests.rs");
        if !is_test && path.extension().is_some_and(|extension| extension == "rs") {
            sources.insert(path.clone(), fs::read_to_string(root().join(path))?);
        }
    }
    let mutants: Vec<_> = catalog::all().filter(|mutant| mutant.krate == krate).collect();
    weave::weave(&sources, &mutants)
}

/// A copy of the workspace with all mutants in it.
#[derive(Debug)]
pub struct Workspace {
    target_dir: PathBuf,
}

impl Workspace {
    /// Creates or updates the copy. Unchanged files are not rewritten, so they are not rebuilt.
    ///
    /// # Errors
    ///
    /// On I/O errors.
    pub fn sync(mutated: Sources) -> Result<Self> {
        let target_dir = env::var_os("CARGO_TARGET_DIR").map(PathBuf::from);
        let target_dir = std::path::absolute(target_dir.unwrap_or_else(|| root().join("target")))?;
        let workspace = Self { target_dir };

        let mut files = BTreeMap::new();
        for top in COPIED {
            for path in list_files(root(), Path::new(top))? {
                files.insert(path.clone(), fs::read(root().join(path))?);
            }
        }
        files.extend(mutated.into_iter().map(|(path, text)| (path, text.into_bytes())));
        for (name, main) in DRIVERS {
            let example = PathBuf::from(format!("crates/sim/examples/mutants_{name}"));
            files.insert(example.join("main.rs"), main.into());
            files.insert(example.join("driver.rs"), include_str!("driver.rs").into());
        }
        let dir = workspace.dir();
        let copy = dir.join(PREFIX);
        for (path, content) in &files {
            write_if_changed(&copy.join(path), content)?;
        }
        for path in list_files(&copy, Path::new(""))? {
            if !files.contains_key(&path) {
                fs::remove_file(copy.join(path))?;
            }
        }
        let mut manifest = fs::read_to_string(root().join("Cargo.toml"))?;
        for top in COPIED {
            manifest = manifest.replace(&format!("\"{top}"), &format!("\"{PREFIX}/{top}"));
        }
        write_if_changed(&dir.join("Cargo.toml"), manifest.as_bytes())?;
        write_if_changed(&dir.join("Cargo.lock"), &fs::read(root().join("Cargo.lock"))?)?;
        Ok(workspace)
    }

    /// The directory of the copy and of the results.
    #[must_use]
    pub fn dir(&self) -> PathBuf {
        self.target_dir.join("mutants")
    }

    pub(crate) fn crate_dir(&self, krate: &str) -> PathBuf {
        self.dir().join(PREFIX).join("crates").join(krate)
    }

    /// Builds the unit and integration tests of a crate.
    pub(crate) fn build_tests(&self, krate: &str) -> Result<Vec<PathBuf>> {
        let mut arguments = vec!["test", "--no-run"];
        // The library's tests also need its examples.
        arguments.extend((krate != "kontiki").then_some("--tests"));
        let dir = self.crate_dir(krate);
        let mut built = self.cargo(&dir, &arguments)?;
        // `--tests` omits a target with `test = false`, and overrides `--test`.
        if dir.join("tests/long").exists() {
            built.extend(self.cargo(&dir, &["test", "--no-run", "--test", "long"])?);
        }
        let tests = built.iter().filter(|artifact| artifact["profile"]["test"] == true);
        Ok(tests.filter_map(executable).collect())
    }

    /// Builds the program that runs the simulation `name`.
    pub(crate) fn build_driver(&self, name: &str) -> Result<PathBuf> {
        let example = format!("mutants_{name}");
        let features = if name == "server" { "--features=server" } else { "--features=" };
        let arguments = ["build", features, "--example", &example];
        let built = self.cargo(&self.crate_dir("sim"), &arguments)?;
        built
            .iter()
            .find_map(executable)
            .ok_or_else(|| format!("cargo did not build {example}").into())
    }

    /// Builds the model checker.
    pub(crate) fn build_model_checker(&self) -> Result<PathBuf> {
        let built = self.cargo(&self.dir().join(PREFIX).join("tools/model-check"), &["build"])?;
        Ok(built.iter().find_map(executable).ok_or("cargo did not build the model checker")?)
    }

    /// Runs Cargo and returns its JSON messages.
    fn cargo(&self, package: &Path, arguments: &[&str]) -> Result<Vec<Value>> {
        let mut cargo = Command::new(env!("CARGO"));
        // `cargo run` sets these for this package. Build scripts that watch them would rerun.
        for (name, _) in env::vars_os() {
            let has_prefix = |prefix| name.to_string_lossy().starts_with(prefix);
            if has_prefix("CARGO_PKG_") || has_prefix("CARGO_MANIFEST_") {
                cargo.env_remove(name);
            }
        }
        let output = cargo
            .args(arguments)
            .args(["--message-format=json-render-diagnostics", "--manifest-path"])
            .arg(package.join("Cargo.toml"))
            .current_dir(root()) // for .cargo/config.toml
            .env("CARGO_TARGET_DIR", &self.target_dir)
            .stderr(Stdio::inherit())
            .output()?;
        if !output.status.success() {
            let dir = self.dir();
            return Err(format!("the mutated sources in {} do not compile", dir.display()).into());
        }
        serde_json::Deserializer::from_slice(&output.stdout).into_iter().map(|it| Ok(it?)).collect()
    }
}

fn executable(message: &Value) -> Option<PathBuf> {
    message["executable"].as_str().map(PathBuf::from)
}

/// Lists the files at or below `path`, relative to `base`, without build output.
fn list_files(base: &Path, path: &Path) -> Result<Vec<PathBuf>> {
    if base.join(path).is_file() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = fs::read_dir(base.join(path));
    let mut files = Vec::new();
    for entry in entries.map_err(|error| format!("cannot list {}: {error}", path.display()))? {
        let name = entry?.file_name();
        if name != "target" && name != "node_modules" {
            files.extend(list_files(base, &path.join(name))?);
        }
    }
    Ok(files)
}

fn write_if_changed(path: &Path, content: &[u8]) -> Result<()> {
    if fs::read(path).is_ok_and(|found| found == content) {
        return Ok(());
    }
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    Ok(fs::write(path, content)?)
}
