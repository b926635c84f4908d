//! Keeps a sequence of events in a compressed temporary file.

use std::{
    fs::File,
    io::{self, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
};

use bytes::Bytes;
use prost::Message as _;

use super::envelope;
use crate::proto::mvccpb::KeyValue;

const BLOCK_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Spool {
    file: File,
    /// The stored length of each block.
    blocks: Vec<usize>,
    /// The events after the last block.
    pending: Vec<u8>,
    /// The uncompressed size.
    pub(super) bytes: u64,
}

impl Spool {
    /// The file is private and has no name, so it disappears with the process.
    pub(super) fn new(dir: &Path) -> io::Result<Self> {
        Ok(Self {
            file: tempfile::tempfile_in(dir)?,
            blocks: Vec::new(),
            pending: Vec::new(),
            bytes: 0,
        })
    }

    pub(super) fn push(&mut self, event: &KeyValue) -> io::Result<()> {
        event.encode_length_delimited(&mut self.pending)?;
        self.bytes += event.encoded_len() as u64;
        if BLOCK_BYTES <= self.pending.len() {
            let block = envelope::seal(None, "", [0; 32], &self.pending);
            self.file.write_all(&block)?;
            self.blocks.push(block.len());
            self.pending.clear();
        }
        Ok(())
    }

    pub(super) fn for_each(
        &self,
        each: &mut dyn FnMut(KeyValue) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut visit = |mut block: Bytes| {
            while !block.is_empty() {
                each(KeyValue::decode_length_delimited(&mut block)?)?;
            }
            Ok(())
        };
        let mut offset = 0;
        for &length in &self.blocks {
            let mut block = vec![0; length];
            self.file.read_exact_at(&mut block, offset)?;
            offset += length as u64;
            visit(
                envelope::open(None, "", block.into())
                    .map_err(|kind| io::Error::other(format!("the temporary file {kind}")))?,
            )?;
        }
        visit(self.pending.clone().into())
    }
}
