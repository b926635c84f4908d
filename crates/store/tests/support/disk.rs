//! Shorthands for injecting faults into a [`MemoryDisk`].

use std::path::Path;

pub(crate) use kontiki_disk::MemoryDisk;

use super::rng::Rng;

pub(crate) trait DiskExt {
    /// Returns the disk after a power failure that keeps a random part of the unsynced changes.
    fn crash_randomly(&self, rng: &mut Rng) -> Self;

    /// Flips one bit of a file.
    fn flip(&self, path: &Path, offset: usize, bit: usize);

    /// Returns the content of an existing file.
    fn bytes(&self, path: &Path) -> Vec<u8>;
}

impl DiskExt for MemoryDisk {
    fn crash_randomly(&self, rng: &mut Rng) -> Self {
        let keeps_names = rng.one_in(2);
        let quarters = [0, 1, 3, 4][rng.below(4)];
        let survives = |_: &Path, _| rng.below(4) < quarters;
        if keeps_names { self.crash_keeping_names(survives) } else { self.crash(survives) }
    }

    fn flip(&self, path: &Path, offset: usize, bit: usize) {
        self.damage(path, |bytes| bytes[offset] ^= 1 << bit);
    }

    fn bytes(&self, path: &Path) -> Vec<u8> {
        self.content(path).unwrap()
    }
}
