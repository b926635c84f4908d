//! Verifies the checksums of a file that is in use.
//!
//! redb checks only a database that has no transactions, so a second instance does that.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use kontiki::db::Interrupt;
use redb::{Error, StorageBackend, backends::InMemoryBackend};

use crate::{
    errors::{corrupt, to_io},
    overlay::Overlay,
};

const CACHE_BYTES: usize = 4 << 20;

const HEADER_BYTES: usize = 512;

/// No durable commit may run meanwhile.
pub(crate) fn verify(file: &Arc<dyn StorageBackend>, interrupt: &Interrupt) -> io::Result<()> {
    // The first attempt may have read the header while the file was growing.
    check(file, interrupt).or_else(|_| check(file, interrupt))
}

/// Whether an unreadable file has been a database, and is not some other file.
pub(crate) fn was_database(file: &dyn StorageBackend) -> bool {
    let mut header = [0; HEADER_BYTES];
    file.read(0, &mut header).is_ok()
        && (header.starts_with(b"redb\x1a") || header == [0; HEADER_BYTES])
}

fn check(file: &Arc<dyn StorageBackend>, interrupt: &Interrupt) -> io::Result<()> {
    let open = || -> Result<(), Error> {
        let interrupt = interrupt.clone();
        let overlay =
            Overlay::new(file, InMemoryBackend::new(), Box::new(move || interrupt.check()))?;
        let mut builder = redb::Builder::new();
        builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
        Ok(builder.create_with_backend(overlay).map(drop)?)
    };
    let opened = catch_unwind(AssertUnwindSafe(open));
    interrupt.check()?;
    match opened {
        // The header is invalid, or the file is too short.
        Ok(Err(Error::Io(error)))
            if matches!(
                error.kind(),
                io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
            ) =>
        {
            Err(corrupt(error.to_string()))
        }
        Ok(result) => result.map_err(to_io),
        Err(_) => Err(corrupt("redb cannot read a page".to_owned())),
    }
}
