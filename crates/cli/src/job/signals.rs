//! Receives the signals that request termination.

use std::{fs, future::poll_fn, io, task::Poll};

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

/// Handlers for SIGTERM, SIGINT, SIGHUP and SIGQUIT.
pub(crate) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Installs the handlers. SIGHUP and SIGQUIT stay ignored if they are, as under `nohup`.
    pub(crate) fn register() -> io::Result<Self> {
        let optional = [Signal::HUP, Signal::QUIT];
        let optional = optional.into_iter().filter(|signal| is_ignored(*signal) == Some(false));
        let mut handlers = Vec::new();
        for signal in [Signal::TERM, Signal::INT].into_iter().chain(optional) {
            handlers.push((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        }
        Ok(Self(handlers))
    }

    /// Waits for the next signal. Cancel safe.
    pub(crate) async fn recv(&mut self) -> Signal {
        poll_fn(|context| {
            for (signal, handler) in &mut self.0 {
                if handler.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Returns whether this process ignores `signal`, or `None` on systems without `/proc`.
fn is_ignored(signal: Signal) -> Option<bool> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    Some(u128::from_str_radix(mask.trim(), 16).ok()? & (1 << (signal.as_raw() - 1)) != 0)
}
