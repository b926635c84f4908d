//! Child processes that do not outlive their owner.

use std::{
    env,
    io::{self, BufRead as _, BufReader, Write as _},
    ops::{Deref, DerefMut},
    path::PathBuf,
    process::{Child, ChildStdout, Command, Stdio},
    sync::{LazyLock, mpsc::Sender},
    thread,
};

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    /// Starts the command as it is.
    pub fn start(command: &mut Command) -> Self {
        Self(command.spawn().unwrap())
    }

    /// Starts the command with its standard streams redirected to the null device.
    pub fn silent(command: &mut Command) -> Self {
        Self::start(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))
    }

    /// Starts the command with a piped stdout, for [`lines`](Self::lines).
    pub fn piped(command: &mut Command) -> Self {
        Self::start(command.stdout(Stdio::piped()))
    }

    /// Takes the piped stdout, and returns its lines.
    pub fn lines(&mut self) -> impl Iterator<Item = String> + Send + use<> {
        BufReader::new(self.0.stdout.take().unwrap()).lines().map_while(Result::ok)
    }

    /// Sends each line of the piped stdout to a channel, after `convert` has turned it into a message.
    pub fn forward<T: Send + 'static>(
        &mut self,
        sender: &Sender<T>,
        convert: impl FnMut(String) -> Option<T> + Send + 'static,
    ) {
        let mut messages = self.lines().filter_map(convert);
        let sender = sender.clone();
        thread::spawn(move || messages.all(|message| sender.send(message).is_ok()));
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Process {
    /// Waits until the process has released its locks and ports. It may have exited already.
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// A copy of the current program that reads commands from stdin, and prints one line for each.
#[derive(Debug)]
pub struct Worker {
    process: Process,
    responses: BufReader<ChildStdout>,
}

impl Worker {
    /// Starts the worker, whose arguments `configure` sets, and waits for its first line.
    pub fn start(configure: impl FnOnce(&mut Command) -> &mut Command) -> io::Result<Self> {
        let mut command = Command::new(env::current_exe()?);
        let mut process = Process::piped(configure(&mut command).stdin(Stdio::piped()));
        let responses = BufReader::new(process.stdout.take().unwrap());
        let mut worker = Self { process, responses };
        worker.receive()?;
        Ok(worker)
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.process.id()
    }

    /// Sends a command.
    pub fn send(&mut self, command: &str) -> io::Result<()> {
        writeln!(self.process.stdin.as_mut().unwrap(), "{command}")
    }

    /// Waits for a response, which is a list of numbers. Any other text is an error message.
    pub fn receive(&mut self) -> io::Result<Vec<u64>> {
        let mut line = String::new();
        if self.responses.read_line(&mut line)? == 0 {
            return Err(io::Error::other("a worker process has exited"));
        }
        let parse = |word: &str| word.parse().map_err(|_| io::Error::other(line.trim()));
        line.split_whitespace().map(parse).collect()
    }
}

/// The directory of the running test's profile, such as `target/debug`.
pub(crate) fn profile_dir() -> PathBuf {
    // The depth of a test's executable below it depends on Cargo's version.
    let test = env::current_exe().unwrap();
    let found = test.ancestors().find(|dir| dir.join(".cargo-lock").exists());
    found.expect("the test runs in Cargo's target directory").to_owned()
}

/// The binary under test: `E2E_KONTIKI` if that variable is set, otherwise the one Cargo built.
pub fn binary() -> &'static str {
    static BINARY: LazyLock<String> = LazyLock::new(|| {
        let built = profile_dir().join("kontiki");
        env::var("E2E_KONTIKI").unwrap_or_else(|_| built.display().to_string())
    });
    &BINARY
}

/// Returns a command that runs an example. Cargo builds the examples together with the tests.
pub fn example(name: &str) -> Command {
    Command::new(profile_dir().join("examples").join(name))
}
