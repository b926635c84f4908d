//! Writes a backup as it arrives. Verifying and syncing it overlap with the transfer.

use std::{
    fs::File,
    io::{self, BufWriter, Write as _},
    sync::mpsc::{self, SyncSender},
    thread::{self, JoinHandle},
};

use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use crate::platform;

const BUFFER_BYTES: usize = 256 << 10;

/// A sync starts after this many bytes. One large sync would stall a server on the same disk.
const SYNC_BYTES: usize = 4 << 20;

/// Verifies a backup, which ends with the SHA-256 of the preceding bytes.
pub(super) struct Checksum {
    context: Context,
    /// The last bytes, which are not hashed because they may be the checksum.
    last: Vec<u8>,
}

impl Checksum {
    pub(super) fn new() -> Self {
        Self { context: Context::new(&SHA256), last: Vec::new() }
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.last.extend_from_slice(bytes);
        let hashed = self.last.len().saturating_sub(SHA256_OUTPUT_LEN);
        self.context.update(self.last.drain(..hashed).as_slice());
    }

    pub(super) fn verify(self) -> io::Result<()> {
        if self.context.finish().as_ref() != self.last {
            let text =
                "the received backup is corrupt or truncated: checksum mismatch; save it again";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(())
    }
}

pub(super) struct BackupFile {
    out: BufWriter<File>,
    checksum: Checksum,
    unsynced: usize,
    syncs: SyncSender<()>,
    syncer: JoinHandle<io::Result<()>>,
}

impl BackupFile {
    pub(super) fn new(file: &File) -> io::Result<Self> {
        let (synced, (syncs, requests)) = (file.try_clone()?, mpsc::sync_channel(1));
        let sync =
            move || requests.iter().chain([()]).try_for_each(|()| platform::sync_file(&synced));
        Ok(Self {
            out: BufWriter::with_capacity(BUFFER_BYTES, file.try_clone()?),
            checksum: Checksum::new(),
            unsynced: 0,
            syncs,
            syncer: thread::Builder::new().spawn(sync)?,
        })
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes)?;
        self.checksum.update(bytes);
        self.unsynced += bytes.len();
        if SYNC_BYTES <= self.unsynced && self.syncs.try_send(()).is_ok() {
            self.unsynced = 0;
        }
        Ok(())
    }

    /// Makes the file durable. Fails if its checksum is wrong.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.out.flush()?;
        drop(self.syncs);
        self.syncer.join().expect("syncing does not panic")?;
        self.checksum.verify()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_verified_however_the_stream_is_split() {
        let pages = [7; 100];
        let backup = [&pages, ring::digest::digest(&SHA256, &pages).as_ref()].concat();
        let save = |bytes: &[u8], piece| {
            let mut file = BackupFile::new(&tempfile::tempfile()?)?;
            bytes.chunks(piece).try_for_each(|piece| file.write(piece))?;
            file.finish()
        };
        for piece in [1, 31, 100, 200] {
            save(&backup, piece).unwrap();
            for broken in [&backup[1..], &backup[..131], &pages, &[]] {
                assert_eq!(save(broken, piece).unwrap_err().kind(), io::ErrorKind::InvalidData);
            }
        }
    }
}
