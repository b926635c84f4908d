//! The members of the workspace, as `cargo metadata` reports them.

use std::{path::Path, process::Command};

use serde_json::Value;

use crate::{File, root};

/// A workspace member.
#[derive(Clone, Debug)]
pub struct Manifest {
    /// Its directory, relative to the repository root.
    pub dir: String,
    /// Its `Cargo.toml`.
    pub file: File,
    /// The package names of its normal and build dependencies, for all targets.
    pub dependencies: Vec<String>,
    /// Whether it defines Cargo features.
    pub has_features: bool,
    /// Its library, programs, examples, tests and benchmarks.
    pub targets: Vec<Target>,
}

/// A Cargo target.
#[derive(Clone, Debug)]
pub struct Target {
    /// The name that selects it on Cargo's command line.
    pub name: String,
    /// `lib`, `bin`, `test`, `example`, `bench` or `custom-build`.
    pub kind: String,
    /// Its root source file, relative to the repository root.
    pub path: String,
    /// Whether `cargo test` runs it without being asked, as it does unless `test = false`.
    pub is_tested: bool,
    /// The features without which Cargo skips it silently.
    pub required_features: Vec<String>,
}

impl Target {
    fn from_json(target: &Value) -> Option<Self> {
        let path = Path::new(target["src_path"].as_str()?).strip_prefix(root()).ok()?;
        let features = target["required-features"].as_array().into_iter().flatten();
        Some(Self {
            name: target["name"].as_str()?.to_owned(),
            kind: target["kind"][0].as_str()?.to_owned(),
            path: path.to_str()?.to_owned(),
            is_tested: target["test"].as_bool()?,
            required_features: features.filter_map(Value::as_str).map(str::to_owned).collect(),
        })
    }
}

impl Manifest {
    fn from_package(package: &Value) -> Option<Self> {
        let path = Path::new(package["manifest_path"].as_str()?).strip_prefix(root()).ok()?;
        let linked = package["dependencies"].as_array()?.iter().filter(|it| it["kind"] != "dev");
        Some(Self {
            dir: path.parent()?.to_str()?.to_owned(),
            file: File::read(path.to_str()?),
            dependencies: linked
                .map(|it| Some(it["name"].as_str()?.to_owned()))
                .collect::<Option<_>>()?,
            has_features: !package["features"].as_object()?.is_empty(),
            targets: package["targets"]
                .as_array()?
                .iter()
                .map(Target::from_json)
                .collect::<Option<_>>()?,
        })
    }

    /// Returns the raw lines of a section, for comments and lints, which Cargo does not report.
    pub fn section(&self, name: &str) -> impl Iterator<Item = &str> {
        let header = format!("[{name}]");
        let body = self.file.text.lines().skip_while(move |line| *line != header).skip(1);
        body.take_while(|line| !line.starts_with('['))
    }
}

/// Returns all workspace members.
///
/// # Panics
///
/// If `cargo metadata` fails.
#[must_use]
pub fn manifests() -> Vec<Manifest> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--no-deps", "--offline", "--format-version=1"])
        .current_dir(root())
        .output()
        .expect("cargo starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo prints JSON");
    let packages = metadata["packages"].as_array().expect("the metadata lists packages");
    packages.iter().map(|it| Manifest::from_package(it).expect("format version 1")).collect()
}
