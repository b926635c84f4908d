//! The output files of `labs` and `sim`: visualizations, traces and ShiViz logs.

use std::{
    cell::RefCell,
    ffi::OsStr,
    fs::{self, File},
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    rc::Rc,
};

use clap::Args;
use kontiki_sim::{JsonTrace, Listeners, Picture, SHIVIZ_EXPRESSION, ShivizLog, TextTrace};

use crate::{failure::Failure, opener};

#[derive(Args, Debug, Default)]
pub(crate) struct RunFileArgs {
    /// Write an HTML visualization to the current directory and open it in a browser
    #[arg(long)]
    open: bool,

    /// Write a self-contained HTML visualization to this file
    #[arg(long, value_name = "FILE")]
    picture: Option<PathBuf>,

    /// Print one line per event, or write the events to FILE as JSON Lines (see
    /// docs/internals/trace-format.md)
    #[arg(long, value_name = "FILE", num_args = 0..=1)]
    trace: Option<Option<PathBuf>>,

    /// Write a ShiViz log with vector clocks to this file
    #[arg(long, value_name = "FILE")]
    shiviz: Option<PathBuf>,
}

/// Prints a line of a trace.
fn print_line(line: &str) {
    // A closed pipe is detected at the end.
    drop(writeln!(io::stdout(), "{line}"));
}

type Closing = Box<dyn FnOnce() -> io::Result<()>>;

/// The files that are written during a run.
pub(crate) struct RunFiles {
    pub(crate) listeners: Listeners,
    files: Vec<(PathBuf, Closing)>,
    opened: Option<PathBuf>,
    shiviz: Option<PathBuf>,
}

impl RunFileArgs {
    /// Whether any output needs the events of a run.
    pub(crate) const fn is_any(&self) -> bool {
        self.open || self.picture.is_some() || self.trace.is_some() || self.shiviz.is_some()
    }

    /// Whether the events go to the terminal.
    pub(crate) const fn is_printed(&self) -> bool {
        matches!(self.trace, Some(None))
    }

    /// Handles `--trace 2A`. A value without a dot or a slash is a scenario name instead of a file.
    /// Returns that name, and makes the trace go to the terminal.
    pub(crate) fn take_name(&mut self) -> Option<String> {
        let path = self.trace.as_mut()?;
        let name = path.as_ref()?.to_str()?.to_owned();
        if name.contains(['.', '/', '\\']) {
            return None;
        }
        *path = None;
        Some(name)
    }

    /// Creates the files. `name` is the default name of the visualization.
    pub(crate) fn create(&self, name: &str) -> Result<RunFiles, Failure> {
        let mut made = RunFiles {
            listeners: Listeners::default(),
            files: Vec::new(),
            opened: None,
            shiviz: self.shiviz.clone(),
        };
        let picture = self.picture.clone();
        if let Some(path) = picture.or_else(|| self.open.then(|| format!("{name}.html").into())) {
            let picture = Rc::new(RefCell::new(Picture::new(create(&path)?)));
            made.listeners.add(Rc::clone(&picture) as _);
            made.opened = self.open.then(|| path.clone());
            made.files.push((path, Box::new(move || picture.borrow_mut().finish())));
        }
        if let Some(Some(path)) = &self.trace {
            let trace = Rc::new(RefCell::new(JsonTrace::new(create(path)?)));
            made.listeners.add(Rc::clone(&trace) as _);
            made.files.push((path.clone(), Box::new(move || trace.borrow_mut().finish())));
        }
        if let Some(path) = &self.shiviz {
            let log = Rc::new(RefCell::new(ShivizLog::new(create(path)?)));
            made.listeners.add(Rc::clone(&log) as _);
            made.files.push((path.clone(), Box::new(move || log.borrow_mut().finish())));
        }
        if self.is_printed() {
            made.listeners.add(Rc::new(RefCell::new(TextTrace::new(print_line))));
        }
        Ok(made)
    }
}

/// Creates the directory for failure artifacts.
pub(crate) fn make_dir(dir: &Path) -> Result<(), Failure> {
    fs::create_dir_all(dir)
        .map_err(|error| Failure::usage(format!("cannot create {}: {error}", dir.display())))
}

/// Visualizes a failed run and reports the path. `run` holds the arguments that replay it. A
/// subprocess does the replay, because a failed assertion aborts it.
pub(crate) fn draw_failure(run: &[&OsStr], page: &Path) -> io::Result<String> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(run).arg("--picture").arg(page);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status()?;
    Ok(match page.is_file() {
        true => format!("to view the run, open {} in a browser", page.display()),
        false => format!("failed to write {}", page.display()),
    })
}

fn create(path: &Path) -> Result<BufWriter<File>, Failure> {
    File::create(path)
        .map(BufWriter::new)
        .map_err(|error| Failure::usage(format!("cannot write {}: {error}", path.display())))
}

impl RunFiles {
    /// Finishes the files, prints their paths, and opens the visualization if requested.
    pub(crate) fn finish(self, stdout: &mut dyn Write) -> Result<(), Failure> {
        for (path, finish) in self.files {
            finish().map_err(|error| {
                Failure::new(format!("cannot write {}: {error}", path.display()))
            })?;
            writeln!(stdout, "wrote {}", path.display())?;
            if self.shiviz.as_ref() == Some(&path) {
                writeln!(stdout, "  ShiViz parser expression: {SHIVIZ_EXPRESSION}")?;
            }
        }
        if let Some(path) = self.opened
            && let Err(why) = opener::open(path.as_os_str())
        {
            writeln!(stdout, "cannot launch a browser: {why}; open {} manually", path.display())?;
        }
        Ok(())
    }
}
