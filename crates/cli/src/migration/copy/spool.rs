//! Sorts key-value pairs through a temporary file. Only the sort keys stay in memory.

use std::{
    fs::File,
    io::{self, BufWriter, Write as _},
    os::unix::fs::FileExt as _,
};

use kontiki_server::proto::mvccpb::KeyValue;
use prost::Message as _;

use crate::failure::Failure;

pub(crate) struct Spool<K> {
    file: BufWriter<File>,
    /// The sort key, offset and length of each pair.
    entries: Vec<(K, u64, usize)>,
    end: u64,
}

impl<K: Ord + Clone> Spool<K> {
    /// The file is private and has no name, so it disappears with the process.
    pub(crate) fn new() -> Result<Self, Failure> {
        let file = BufWriter::new(tempfile::tempfile().map_err(|error| failed(&error))?);
        Ok(Self { file, entries: Vec::new(), end: 0 })
    }

    pub(crate) fn add(&mut self, key: K, pair: &KeyValue) -> Result<(), Failure> {
        let encoded = pair.encode_to_vec();
        self.file.write_all(&encoded).map_err(|error| failed(&error))?;
        self.entries.push((key, self.end, encoded.len()));
        self.end += encoded.len() as u64;
        Ok(())
    }

    /// Sorts by key, and then in order of insertion.
    pub(crate) fn sort(&mut self) -> Result<(), Failure> {
        self.entries.sort_unstable();
        self.file.flush().map_err(|error| failed(&error))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = K> {
        self.entries.iter().map(|(key, ..)| key.clone())
    }

    /// Reads the pair at a position in the sorted order.
    pub(crate) fn read(&self, position: usize) -> Result<KeyValue, Failure> {
        let (_, offset, length) = self.entries[position];
        let mut encoded = vec![0; length];
        self.file.get_ref().read_exact_at(&mut encoded, offset).map_err(|error| failed(&error))?;
        KeyValue::decode(&encoded[..]).map_err(|error| failed(&error.into()))
    }
}

pub(crate) fn failed(error: &io::Error) -> Failure {
    Failure::new(format!(
        "cannot use a temporary file in {}: {error}; set TMPDIR to a directory with room for the data",
        std::env::temp_dir().display()
    ))
}
