//! Ends the snapshot and the restore of a node that has stopped, so that its shutdown does not wait
//! for the size of its state.

use std::{
    io::{self, Read, Write},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use kontiki_raft::SnapshotMeta;

use super::snapshots::{Sessions, restore};
use crate::StateMachine;

/// The flag that a node sets when it stops. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cancellation(Arc<AtomicBool>);

impl Cancellation {
    pub(crate) fn cancel(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_canceled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Makes the reads or writes of `stream` fail after the cancellation.
    pub(super) fn guard<T>(&self, stream: T) -> Cancelable<'_, T> {
        Cancelable { stream, cancellation: self, has_failed: false }
    }

    /// Like [`restore`], but fails after the cancellation. `open` starts to read the snapshot.
    pub(crate) fn restore<S: StateMachine, R: Read>(
        &self,
        machine: &mut S,
        mut sessions: Option<&mut Sessions<S::Response>>,
        open: impl Fn() -> R,
        meta: &SnapshotMeta,
    ) -> io::Result<()> {
        let mut stream = self.guard(open());
        let restored = restore(machine, sessions.as_deref_mut(), &mut stream, meta);
        if !stream.has_failed {
            return restored;
        }
        // A state machine that took the error for the end of the snapshot has stored a part of it.
        // The next start would trust that state, so the restore must complete.
        if machine.durable_applied() == Some(meta.last.index) {
            return restore(machine, sessions, &mut open(), meta);
        }
        Err(stopped())
    }
}

pub(super) struct Cancelable<'a, T> {
    stream: T,
    cancellation: &'a Cancellation,
    /// Whether the cancellation has failed a call.
    has_failed: bool,
}

impl<T> Cancelable<'_, T> {
    fn check(&mut self) -> io::Result<()> {
        self.has_failed |= self.cancellation.is_canceled();
        if self.has_failed { Err(stopped()) } else { Ok(()) }
    }
}

impl<R: Read> Read for Cancelable<'_, R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.check()?;
        self.stream.read(buf)
    }
}

impl<W: Write> Write for Cancelable<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check()?;
        self.stream.write(bytes)
    }

    /// Also fails, so that a snapshot is discarded even if its writer has ignored an error.
    fn flush(&mut self) -> io::Result<()> {
        self.check()?;
        self.stream.flush()
    }
}

/// The kind is not `Interrupted`, which `read_exact` and `write_all` would retry.
fn stopped() -> io::Error {
    io::Error::other("the node has stopped")
}

#[cfg(test)]
mod tests {
    use kontiki_raft::{EntryId, Index};

    use super::*;
    use crate::Command;

    /// Takes any read error for the end of the snapshot. Its node stops after the first byte.
    #[derive(Default)]
    struct Careless {
        cancellation: Cancellation,
        state: Vec<u8>,
        durable: Option<Index>,
    }

    impl StateMachine for Careless {
        type Response = ();
        type Snapshot = Vec<u8>;

        fn apply(&mut self, _: Command<'_>) {}

        fn snapshot(&mut self) -> io::Result<Vec<u8>> {
            Ok(self.state.clone())
        }

        fn restore(&mut self, at: EntryId, from: &mut dyn Read) -> io::Result<()> {
            self.state.clear();
            let mut byte = [0];
            while from.read_exact(&mut byte).is_ok() {
                self.state.extend(byte);
                self.cancellation.cancel();
            }
            self.durable = self.durable.and(Some(at.index));
            Ok(())
        }

        fn durable_applied(&self) -> Option<Index> {
            self.durable
        }
    }

    fn restore_into(machine: &mut Careless) -> io::Result<()> {
        let meta = SnapshotMeta { last: EntryId::new(9, 1), membership: Arc::default() };
        let cancellation = machine.cancellation.clone();
        cancellation.restore(machine, None, || &b"\0\0\0\0\0\0\0\0state"[..], &meta)
    }

    #[test]
    fn a_persistent_state_machine_that_ignores_the_cancellation_gets_the_whole_snapshot() {
        let mut machine = Careless { durable: Some(Index(1)), ..Careless::default() };
        restore_into(&mut machine).unwrap();
        assert_eq!(machine.state, b"state");
    }

    #[test]
    fn a_partial_restore_in_memory_fails_even_if_the_state_machine_reports_success() {
        restore_into(&mut Careless::default()).unwrap_err();
    }
}
