//! Index checkpoints, which let recovery skip most of the history.
//!
//! ```text
//!   │ header: the position it covers │ block │ block │ … │ footer: the segments it refers to │
//! ```
//!
//! A checkpoint is written in small steps, in key order, concurrently with writes. It may or may
//! not include the commands applied in the meantime. Recovery loads it and replays the frames after
//! the position in its header, which is idempotent. The file gets its final name once all records
//! that it refers to are durable. A checkpoint is only an optimization: if it is missing or
//! corrupt, recovery replays all segments. `docs/internals/store-format.md` specifies the layout.

use std::{
    mem,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
};

use kontiki_disk::DiskFile;
use parking_lot::RwLockReadGuard;

use crate::{
    error::Fatal,
    index::{KeyEntry, Older, key::Key},
    maintenance::writer::{SYNC_BYTES, full},
    storage::{
        files::{DurableMark, Files},
        frame::Position,
        segments::{SegmentUsage, Segments},
        varint,
    },
    store::Shared,
};

mod load;

pub(crate) use load::{Loaded, load};

const MAGIC: [u8; 8] = *b"KTKINDX1";
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 80;
/// The content length, the key count and the checksum.
const BLOCK_HEADER_BYTES: usize = 12;

/// The number of keys encoded per lock acquisition: about 50 µs.
const STEP_KEYS: usize = 500;

/// A block is written when its content has this many bytes.
const BLOCK_BYTES: usize = 256 << 10;

/// The checkpoint that is being written, if any.
#[derive(Debug, Default)]
pub(crate) struct Checkpointing {
    run: Option<Run>,
}

/// A checkpoint that is being written.
#[derive(Debug)]
struct Run {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    /// The file offset of the next block.
    offset: u64,
    unsynced: usize,
    cursor: Option<Key>,
    block: Block,
    keys: u64,
    is_walked: bool,
    /// After the walk, the last frame that the blocks can refer to.
    last_frame: Option<u64>,
}

/// A block that is being filled.
#[derive(Debug, Default)]
struct Block {
    content: Vec<u8>,
    count: u32,
    last_key: Vec<u8>,
}

impl Shared {
    /// Whether a checkpoint is in progress. No record may be relocated until it completes.
    pub(crate) fn is_checkpointing(&self) -> bool {
        self.checkpointing.lock().run.is_some()
    }

    /// Performs one step of a pending checkpoint. Returns whether there was any work.
    pub(crate) fn checkpoint_step(&self) -> Result<bool, Fatal> {
        let mut checkpointing = self.checkpointing.lock();
        if checkpointing.run.is_none() {
            if !self.is_checkpoint_due() || !self.may_checkpoint() {
                return Ok(false);
            }
            checkpointing.run = self.begin_checkpoint().map_err(|fatal| self.fail(fatal))?;
        }
        let Some(run) = &mut checkpointing.run else { return Ok(false) };
        match self.continue_checkpoint(run).map_err(|fatal| self.fail(fatal))? {
            Step::More => {}
            // The log may in turn be waiting for the space that this file and compaction would free.
            Step::AwaitsLog if !self.is_space_wanted.load(Ordering::Relaxed) => return Ok(false),
            Step::Done => checkpointing.run = None,
            Step::AwaitsLog | Step::NoSpace => {
                // Free the space of the partial file. If this fails, the next start removes it.
                drop(self.files.remove(&Files::temporary(&run.path)));
                checkpointing.run = None;
            }
        }
        Ok(true)
    }

    /// Writes a complete checkpoint of the durable state, unless the log lacks a part of the state.
    pub(crate) fn checkpoint_now(&self) -> Result<(), Fatal> {
        if self.flush_limit() < self.state.read().position.applied_index {
            return Ok(()); // the next start removes an unfinished file
        }
        while self.is_checkpointing() {
            self.checkpoint_step()?;
        }
        if self.bytes_since_checkpoint() == 0 || !self.may_checkpoint() {
            return Ok(());
        }
        self.checkpointing.lock().run =
            self.begin_checkpoint().map_err(|fatal| self.fail(fatal))?;
        while self.is_checkpointing() {
            self.checkpoint_step()?;
        }
        Ok(())
    }

    fn may_checkpoint(&self) -> bool {
        !self.is_full() && !self.compaction.lock().is_rewriting()
    }

    /// Frees the space of the completed checkpoints, which only speed up recovery. Errors are
    /// ignored, because the next write that finds the disk full tries again.
    pub(crate) fn remove_checkpoints(&self) {
        self.is_space_wanted.store(true, Ordering::Relaxed);
        for path in self.files.checkpoints().unwrap_or_default() {
            drop(self.files.remove(&path));
        }
    }

    fn begin_checkpoint(&self) -> Result<Option<Run>, Fatal> {
        self.is_space_wanted.store(false, Ordering::Relaxed);
        let (mark, position) = {
            let mut flushed = self.flushed.lock();
            flushed.since_checkpoint = 0;
            (flushed.mark, flushed.position)
        };
        self.begin_checkpoint_interval();
        // Recovery replays only the frames after this mark, so they must list the tables.
        self.state.write().tables.repeat();
        let path = self.files.checkpoint_path(mark.frame_seq);
        let temporary = Files::temporary(&path);
        self.files.remove(&temporary).map_err(|error| Fatal::io("checkpoint", error))?;
        let made = self.files.disk.create(&temporary);
        let Some(file) = full(made, "checkpoint")? else { return Ok(None) };
        let header = encode_header(self.files.epoch, &mark, &position);
        if full(file.write_at(0, &header), "checkpoint")?.is_none() {
            // Free the space of the partial file. If this fails, the next start removes it.
            drop(self.files.remove(&temporary));
            return Ok(None);
        }
        Ok(Some(Run {
            path,
            file,
            offset: HEADER_BYTES as u64,
            unsynced: 0,
            cursor: None,
            block: Block::default(),
            keys: 0,
            is_walked: false,
            last_frame: None,
        }))
    }

    fn continue_checkpoint(&self, run: &mut Run) -> Result<Step, Fatal> {
        if run.is_walked {
            return self.finish_checkpoint(run);
        }
        while !run.is_walked && run.block.content.len() < BLOCK_BYTES {
            let state = self.read_state()?;
            let (mut last, mut scratch) = (None, Vec::new());
            for (seen, (key, entry)) in (1..).zip(state.index.after(run.cursor.as_deref())) {
                run.block.push(key.load(&mut scratch), entry, &state.segments);
                if seen == STEP_KEYS || BLOCK_BYTES <= run.block.content.len() {
                    last = Some(key.to_key());
                    break;
                }
            }
            RwLockReadGuard::unlock_fair(state);
            run.is_walked = last.is_none();
            run.cursor = last;
        }
        run.write_block()
    }

    /// Publishes the checkpoint once all records that it refers to are durable.
    fn finish_checkpoint(&self, run: &mut Run) -> Result<Step, Fatal> {
        let last_frame = match run.last_frame {
            Some(last_frame) => last_frame,
            None => {
                let mut state = self.write_state()?;
                state.mark();
                *run.last_frame.insert(state.tail.last_frame())
            }
        };
        self.flush()?;
        if self.is_full() {
            return Ok(Step::NoSpace);
        }
        if self.flushed.lock().mark.frame_seq < last_frame {
            return Ok(Step::AwaitsLog);
        }
        if self.state.read().tables.are_used() {
            // Recovery takes the tables from a later frame. `STATE` must cover that frame, so that
            // it is never truncated as a torn write.
            let mut flushed = self.flushed.lock();
            self.persist_mark(&mut flushed)?;
            if flushed.persisted_mark != flushed.mark && !flushed.is_replaced {
                return Ok(Step::NoSpace);
            }
        }
        let footer = encode_footer(&self.state.read().segments.in_order(), run.keys);
        let written = run.file.write_at(run.offset, &footer);
        let written = written.and_then(|()| run.file.sync_data());
        let Some(()) = full(written, "checkpoint")? else { return Ok(Step::NoSpace) };
        let files = &self.files;
        let renamed = files.disk.rename(&Files::temporary(&run.path), &run.path);
        let renamed = renamed.and_then(|()| files.sync_dir());
        let Some(()) = full(renamed, "checkpoint")? else { return Ok(Step::NoSpace) };
        let mut older = files.checkpoints().map_err(|error| Fatal::io("checkpoint", error))?;
        older.retain(|path| *path != run.path);
        files.retire(older).map_err(|error| Fatal::io("checkpoint", error))?;
        self.persist_mark(&mut self.flushed.lock())?;
        Ok(Step::Done)
    }
}

/// The outcome of a step.
enum Step {
    More,
    /// The Raft log does not cover all records yet.
    AwaitsLog,
    Done,
    NoSpace,
}

impl Run {
    fn write_block(&mut self) -> Result<Step, Fatal> {
        let Block { content, count, .. } = mem::take(&mut self.block);
        if count == 0 {
            return Ok(Step::More);
        }
        let bytes = encode_block(&content, count);
        let written = self.file.write_at(self.offset, &bytes);
        let Some(()) = full(written, "checkpoint")? else { return Ok(Step::NoSpace) };
        self.offset += bytes.len() as u64;
        self.keys += u64::from(count);
        self.unsynced += bytes.len();
        if SYNC_BYTES <= self.unsynced {
            self.unsynced = 0;
            let synced = self.file.sync_data();
            let Some(()) = full(synced, "checkpoint")? else { return Ok(Step::NoSpace) };
        }
        Ok(Step::More)
    }
}

impl Block {
    /// Adds a key with all its versions.
    fn push(&mut self, key: &[u8], entry: &KeyEntry, segments: &Segments) {
        let shared = key.iter().zip(&self.last_key).take_while(|(a, b)| a == b).count();
        let out = &mut self.content;
        let (_, suffix) = key.split_at(shared);
        varint::put(out, shared as u64);
        varint::put(out, suffix.len() as u64);
        out.extend_from_slice(suffix);
        self.last_key.truncate(shared);
        self.last_key.extend_from_slice(suffix);

        let (version, location) = entry.newest();
        let older = entry.older();
        varint::put(out, version.at.main.cast_unsigned());
        varint::put(out, version.at.sub.into());
        varint::put(out, version.version.cast_unsigned());
        varint::put(out, version.create_revision.cast_unsigned());
        varint::put(out, version.lease.cast_unsigned());
        varint::put(out, segments.seq(location.segment));
        varint::put(out, location.offset.into());
        varint::put(out, location.len.into());
        varint::put(out, older.len() as u64);
        for version in older.iter() {
            push_older(out, &version, segments);
        }
        self.count += 1;
    }
}

fn push_older(out: &mut Vec<u8>, version: &Older, segments: &Segments) {
    let (at, location) = (version.at(), version.location());
    varint::put(out, at.main.cast_unsigned());
    varint::put(out, at.sub.into());
    varint::put(out, segments.seq(location.segment));
    varint::put(out, location.offset.into());
    varint::put(out, u64::from(location.len) << 1 | u64::from(version.is_tombstone()));
}

fn encode_header(epoch: u64, mark: &DurableMark, position: &Position) -> Vec<u8> {
    let mut header = MAGIC.to_vec();
    header.extend_from_slice(&VERSION.to_le_bytes());
    let numbers = [
        epoch,
        mark.segment_seq,
        mark.offset,
        mark.frame_seq,
        position.applied_index,
        position.applied_term,
        position.revision.cast_unsigned(),
        position.compact_revision.cast_unsigned(),
    ];
    for number in numbers {
        header.extend_from_slice(&number.to_le_bytes());
    }
    header.extend_from_slice(&crc32c::crc32c(&header).to_le_bytes());
    assert_eq!(header.len(), HEADER_BYTES, "blocks begin after the header");
    header
}

/// Encodes a block. The footer is a block with a key count of 0.
fn encode_block(content: &[u8], count: u32) -> Vec<u8> {
    let len = u32::try_from(content.len()).expect("a block is far below 4 GiB");
    let mut block = Vec::with_capacity(BLOCK_HEADER_BYTES + content.len());
    block.extend_from_slice(&len.to_le_bytes());
    block.extend_from_slice(&count.to_le_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c(&block), content);
    block.extend_from_slice(&crc.to_le_bytes());
    block.extend_from_slice(content);
    block
}

/// Encodes the key count and the segments that the blocks refer to, by sequence number.
fn encode_footer(segments: &[(u32, SegmentUsage)], keys: u64) -> Vec<u8> {
    let mut content = Vec::new();
    varint::put(&mut content, keys);
    varint::put(&mut content, segments.len() as u64);
    for (_, usage) in segments {
        varint::put(&mut content, usage.header.seq);
        varint::put(&mut content, usage.header.generation.into());
        varint::put(&mut content, usage.end);
    }
    encode_block(&content, 0)
}
