//! Gives the transport access to the snapshot files in the data directory.

use std::io;

use kontiki_log::{Receiving, SnapshotReceiver};
use kontiki_raft::{Bytes, EntryId};

use crate::storage::{Reception, SnapshotOffer, SnapshotSink, SnapshotSource, SnapshotStore};

/// A [`SnapshotStore`] backed by the `snapshot` subdirectory of the data directory.
#[derive(Debug)]
#[expect(clippy::exhaustive_structs, reason = "the simulator constructs it")]
pub struct DirSnapshots(pub kontiki_log::Snapshots);

impl SnapshotStore for DirSnapshots {
    fn source(&self, last: EntryId) -> io::Result<Box<dyn SnapshotSource>> {
        let source = self.0.source(last)?;
        Ok(Box::new(Source { snapshots: self.0.clone(), source }))
    }

    fn receive(&self, offer: &SnapshotOffer) -> io::Result<Reception> {
        Ok(match self.0.receive(offer)? {
            Receiving::Here => Reception::Here,
            Receiving::Wanted(receiver) => Reception::Wanted(Box::new(Sink(receiver))),
        })
    }
}

#[derive(Debug)]
struct Source {
    snapshots: kontiki_log::Snapshots,
    source: kontiki_log::SnapshotSource,
}

impl SnapshotSource for Source {
    fn offer(&self) -> &SnapshotOffer {
        self.source.info()
    }

    fn chunk(&mut self, number: u64) -> io::Result<Bytes> {
        self.source.chunk(number).map_err(|error| {
            let at = self.offer().meta.last;
            // A corrupt file must not be offered repeatedly.
            if let Err(error) = self.snapshots.verify(at) {
                tracing::error!(%at, %error, "cannot send snapshot");
            }
            error.into()
        })
    }
}

#[derive(Debug)]
struct Sink(SnapshotReceiver);

impl SnapshotSink for Sink {
    fn next_chunk(&self) -> u64 {
        self.0.next_chunk()
    }

    fn put(&mut self, number: u64, chunk: &[u8]) -> io::Result<()> {
        Ok(self.0.put(number, chunk)?)
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        Ok(self.0.finish().map(|_| ())?)
    }
}
