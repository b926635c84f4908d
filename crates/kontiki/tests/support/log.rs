//! Captures what the nodes of a test log.

use std::{
    fmt, io,
    sync::{Arc, Mutex},
};

use kontiki::NodeId;
use tracing::{Dispatch, subscriber::DefaultGuard};

/// The log of the current thread, and so of a single-threaded runtime.
pub(crate) struct Log {
    output: Arc<Output>,
    _guard: DefaultGuard,
    /// While only one subscriber exists, `tracing` lets the first thread that reaches a log statement
    /// decide for all threads whether it is enabled.
    _second: Dispatch,
}

#[derive(Default)]
struct Output(Mutex<Vec<u8>>);

impl io::Write for &Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Log {
    pub(crate) fn capture() -> Self {
        let second = Dispatch::new(tracing::subscriber::NoSubscriber::new());
        let output = Arc::<Output>::default();
        let subscriber =
            tracing_subscriber::fmt().with_ansi(false).with_writer(Arc::clone(&output));
        let guard = tracing::subscriber::set_default(subscriber.finish());
        Self { output, _guard: guard, _second: second }
    }

    /// Returns how many lines of node `id` contain `text`.
    pub(crate) fn count(&self, id: NodeId, text: &str) -> usize {
        let field = format!("id={id}");
        let is_own = |line: &&str| line.split(' ').any(|word| word == field);
        self.to_string().lines().filter(is_own).filter(|line| line.contains(text)).count()
    }
}

impl fmt::Display for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.output.0.lock().unwrap()))
    }
}
