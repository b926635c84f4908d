//! A copy of the crates that the tests need, with all mutants in it, and what is built of it.

use std::{
    collections::BTreeMap,
    error::Error,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{
    list::CRATES,
    weave::{self, Misfit, Numbered},
};

/// Fast to build and to run, and what is wrong panics where it can be caught.
const PROFILE: &str = "
[profile.mutants]
inherits = \"release\"
opt-level = 1
debug = false
incremental = true
debug-assertions = true
panic = \"unwind\"
";

/// The test that the mutants fit the sources: those of the copy have them already.
const FITTING: &str = "crates/sim/tests/mutants.rs";

/// This program in the copy.
const HUNTER: &str = "examples/mutants";

#[derive(Debug)]
pub(crate) struct Workspace {
    dir: PathBuf,
    /// The files that mutants change, with all mutants in them.
    woven: BTreeMap<PathBuf, String>,
}

/// The tests of a crate in one executable.
#[derive(Debug)]
pub(crate) struct Executable {
    pub(crate) path: PathBuf,
    /// The directory of the crate.
    pub(crate) dir: PathBuf,
}

impl Workspace {
    /// Brings the copy in `dir` up to date, with a manifest that knows only what is in it. What
    /// has not changed is not touched, so that it is not built again. Tells of mutants that do
    /// not fit.
    pub(crate) fn copy(
        root: &Path,
        dir: &Path,
        mutants: &[Numbered],
    ) -> Result<(Self, Vec<Misfit>), Box<dyn Error>> {
        let mut woven = BTreeMap::new();
        let mut misfits = Vec::new();
        for &(_, mutant) in mutants {
            let path = PathBuf::from(mutant.file);
            if woven.contains_key(&path) {
                continue;
            }
            let is_of_file = |(_, other): &Numbered| other.file == mutant.file;
            let of_file: Vec<_> = mutants.iter().copied().filter(is_of_file).collect();
            let (text, misfit) = weave::weave(&fs::read_to_string(root.join(&path))?, &of_file)?;
            misfits.extend(misfit);
            woven.insert(path, text);
        }
        for name in CRATES {
            let path = Path::new("crates").join(name).join("src/lib.rs");
            let text = woven.remove(&path).map_or_else(|| fs::read_to_string(root.join(&path)), Ok);
            woven.insert(path, text? + &weave::switch());
        }
        let workspace = Self { dir: dir.to_owned(), woven };
        for name in CRATES.map(|name| Path::new("crates").join(name)) {
            workspace.copy_dir(root, &name)?;
        }
        workspace.copy_dir(root, Path::new("docs"))?;
        for page in ["README.md", "Cargo.lock"] {
            write_if_changed(&dir.join(page), &fs::read(root.join(page))?)?;
        }
        let manifest = fs::read_to_string(root.join("Cargo.toml"))?;
        let is_kept = |line: &&str| {
            let line = line.trim_start();
            let is_ours = |name: &str| line.starts_with(&format!("\"crates/{name}\""));
            let is_other = ["\"crates/", "exclude =", "default-members ="];
            CRATES.into_iter().any(is_ours) || !is_other.iter().any(|other| line.starts_with(other))
        };
        let manifest = manifest.lines().filter(is_kept).collect::<Vec<_>>().join("\n") + PROFILE;
        write_if_changed(&dir.join("Cargo.toml"), manifest.as_bytes())?;
        Ok((workspace, misfits))
    }

    fn copy_dir(&self, root: &Path, at: &Path) -> Result<(), Box<dyn Error>> {
        let (from, to) = (root.join(at), self.dir.join(at));
        fs::create_dir_all(&to)?;
        let mut names = Vec::new();
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            let at = at.join(entry.file_name());
            if at == Path::new(FITTING) {
                continue;
            }
            names.push(entry.file_name());
            if entry.file_type()?.is_dir() {
                self.copy_dir(root, &at)?;
            } else if let Some(woven) = self.woven.get(&at) {
                write_if_changed(&self.dir.join(at), woven.as_bytes())?;
            } else {
                write_if_changed(&self.dir.join(at), &fs::read(entry.path())?)?;
            }
        }
        for entry in fs::read_dir(to)? {
            let entry = entry?;
            let is_gone = !names.contains(&entry.file_name());
            if is_gone && entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?;
            } else if is_gone {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Builds the tests, and what looks for worlds that fail.
    pub(crate) fn build(&self) -> Result<(Vec<Executable>, PathBuf), BuildFailure> {
        let built = self.cargo(&["test", "--no-run", "--workspace"])?;
        let (tests, others): (Vec<_>, Vec<_>) =
            built.lines().partition(|line| line.contains("\"test\":true}"));
        let hunter = others.into_iter().filter_map(executable).find(|it| it.path.ends_with(HUNTER));
        let hunter = hunter.ok_or_else(|| BuildFailure::other("the hunter was not built"))?;
        Ok((tests.into_iter().filter_map(executable).collect(), hunter.path))
    }

    fn cargo(&self, arguments: &[&str]) -> Result<String, BuildFailure> {
        let built = Command::new(env!("CARGO"))
            .args(arguments)
            .args(["--offline", "--quiet", "--profile", "mutants"])
            .arg("--message-format=json-render-diagnostics")
            .current_dir(&self.dir)
            .env("CARGO_TARGET_DIR", self.dir.join("target"))
            .env("RUSTFLAGS", "--cap-lints=allow")
            .output()
            .map_err(|error| BuildFailure::other(&error.to_string()))?;
        if built.status.success() {
            return Ok(String::from_utf8_lossy(&built.stdout).into_owned());
        }
        let text = String::from_utf8_lossy(&built.stderr).into_owned();
        let mut mutants: Vec<usize> = text.lines().filter_map(|line| self.culprit(line)).collect();
        mutants.sort_unstable();
        mutants.dedup();
        Err(BuildFailure { mutants, text })
    }

    /// The mutant in which the compiler found an error, from a line as `--> src/x.rs:12:3`.
    fn culprit(&self, line: &str) -> Option<usize> {
        let mut place = line.trim_start().strip_prefix("--> ")?.split(':');
        let (path, line) = (place.next()?, place.next()?.parse().ok()?);
        let before = self.woven.get(Path::new(path))?.lines().take(line);
        let last = before.filter_map(|line| line.rsplit_once("crate::is_mutant(")).last()?;
        last.1.split(')').next()?.parse().ok()
    }
}

/// The sources with mutants do not compile.
#[derive(Debug)]
pub(crate) struct BuildFailure {
    /// Those that are to blame.
    pub(crate) mutants: Vec<usize>,
    pub(crate) text: String,
}

impl BuildFailure {
    fn other(text: &str) -> Self {
        Self { mutants: Vec::new(), text: text.to_owned() }
    }
}

/// What cargo says about an executable that it has built, in JSON.
fn executable(line: &str) -> Option<Executable> {
    let field = |name: &str| {
        let (_, rest) = line.split_once(&format!("\"{name}\":\""))?;
        rest.split('"').next().map(PathBuf::from)
    };
    let dir = field("manifest_path")?.parent()?.to_owned();
    Some(Executable { path: field("executable")?, dir })
}

fn write_if_changed(path: &Path, content: &[u8]) -> Result<(), Box<dyn Error>> {
    if fs::read(path).is_ok_and(|found| found == content) {
        return Ok(());
    }
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    Ok(fs::write(path, content)?)
}
