//! Mutants of the key-value store.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "leases: let every new leader spare an abandoned lease (regression)",
        krate: "store",
        patches: &[("LeaseExpiry::overdue", "(!leases.is_empty())", "false")],
    },
    Mutant {
        name: "accept a frame with a wrong checksum",
        krate: "store",
        patches: &[(
            "covers",
            "crc32c::crc32c_append(salt, covered) == self.crc)",
            "crc32c::crc32c_append(salt, covered) == self.crc || self.crc != 0)",
        )],
    },
    Mutant {
        name: "accept a frame header with a wrong checksum",
        krate: "store",
        patches: &[(
            "decode",
            "if crc32c::crc32c_append(salt, reader.rest()) != header_crc {",
            "if crc32c::crc32c_append(salt, reader.rest()) != header_crc && header_crc == 0 {",
        )],
    },
    Mutant {
        name: "truncate a frame that a later frame proves durable (pitfall D7)",
        krate: "store",
        patches: &[(
            "find_proof",
            "if frame_seq < header.durable_seq => Some((at, header)),",
            "if frame_seq < header.durable_seq && header.seq == 0 => Some((at, header)),",
        )],
    },
    Mutant {
        name: "serve a record with a wrong checksum",
        krate: "store",
        patches: &[(
            "decode",
            "if u32_at(record, 0) != Some(crc32c::crc32c(covered)) {",
            "if u32_at(record, 0) != Some(crc32c::crc32c(covered)) && record.is_empty() {",
        )],
    },
    Mutant {
        name: "truncate frames that STATE records as durable (pitfall D7)",
        krate: "store",
        patches: &[
            ("add", "if !is_last || offset < durable_end {", "if !is_last {"),
            (
                "read",
                "if read.frame_seq < mark.frame_seq {",
                "if read.frame_seq < mark.frame_seq && !read.segments.is_empty() && mark.frame_seq == 0 {",
            ),
        ],
    },
    Mutant {
        name: "ignore a missing store segment (pitfall D7)",
        krate: "store",
        patches: &[
            ("push", "if header.seq != before + 1 {", "if header.seq <= before {"),
            (
                "read",
                "if before.is_some_and(|before| before != segment.header.prev_frame_seq) {",
                "if before.is_some_and(|before| before > segment.header.prev_frame_seq) {",
            ),
        ],
    },
    Mutant {
        name: "ignore missing frames at the end of a sealed segment",
        krate: "store",
        patches: &[(
            "read",
            "if before.is_some_and(|before| before != segment.header.prev_frame_seq) {",
            "if before.is_some_and(|before| before > segment.header.prev_frame_seq) {",
        )],
    },
    Mutant {
        name: "drop a last segment whose header is corrupt",
        krate: "store",
        patches: &[(
            "read",
            "unfinished.check_not_durable(files, read.frame_seq)?;",
            "unfinished.check_not_durable(files, u64::MAX)?;",
        )],
    },
    Mutant {
        name: "ignore a truncated segment that a checkpoint covers",
        krate: "store",
        patches: &[(
            "add",
            "header.last_seq == mark.segment_seq && len < mark.offset",
            "header.last_seq == mark.segment_seq && len < mark.offset.min(1)",
        )],
    },
    Mutant {
        name: "ignore the missing successor of a rewritten segment",
        krate: "store",
        patches: &[(
            "choose",
            ".filter(|last| 0 < last.header.generation)",
            ".filter(|last| last.header.generation == u32::MAX)",
        )],
    },
    Mutant {
        name: "skip unreadable ranges when classifying a broken frame",
        krate: "store",
        patches: &[(
            "find_later_proof",
            "if !is_torn || torn_end.is_some_and(|end| end < bad.start) {",
            "if bad.start == u64::MAX {",
        )],
    },
    Mutant {
        name: "trust the page cache after a restart (pitfall D4)",
        krate: "store",
        patches: &[(
            "truncate_and_sync",
            "segment.file.write_at(at, &buf).map_err(io)?;",
            "drop(&buf);",
        )],
    },
    Mutant {
        name: "keep a torn tail in the segment file",
        krate: "store",
        patches: &[(
            "truncate_and_sync",
            "segment.file.set_len(end).map_err(io)?;",
            "segment.file.set_len(end.max(segment.file.len().map_err(io)?)).map_err(io)?;",
        )],
    },
    Mutant {
        name: "accept a checkpoint of segments that were rewritten since",
        krate: "store",
        patches: &[
            (
                "number",
                "if generation < segment.header.generation {",
                "if generation == u32::MAX {",
            ),
            (
                "number",
                "let is_same = segment.header.seq == seq && segment.header.generation == generation;",
                "let is_same = segment.header.seq == seq;",
            ),
            (
                "job",
                "known.is_some_and(|(generation, _)| *generation == header.generation);",
                "known.is_some();",
            ),
        ],
    },
    Mutant {
        name: "ignore the durable mark of a checkpoint",
        krate: "store",
        patches: &[(
            "recover",
            "loaded.as_ref().map_or(mark, |loaded| mark.max(loaded.durable_mark()));",
            "loaded.as_ref().map_or(mark, |loaded| mark.min(loaded.durable_mark()).max(mark));",
        )],
    },
    Mutant {
        name: "report unsynced frames as durable (pitfall D3)",
        krate: "store",
        patches: &[(
            "write",
            "if full(segment.file.sync_data(), \"sync\")?.is_none() {",
            "if full(segment.file.len().map(drop), \"sync\")?.is_none() {",
        )],
    },
    Mutant {
        name: "skip the directory sync for a new store segment (pitfall D5)",
        krate: "store",
        patches: &[(
            "write",
            "if flushed.mark.segment_seq != first.header.seq",
            "if flushed.mark.segment_seq == u64::MAX",
        )],
    },
    Mutant {
        name: "continue writing after a failed store sync (pitfall D4)",
        krate: "store",
        patches: &[(
            "flush",
            "self.write(&mut flushed, part).map_err(|fatal| self.fail(fatal))? {",
            "self.write(&mut flushed, part)? {",
        )],
    },
    Mutant {
        name: "report unflushed commands in durable_applied",
        krate: "store",
        patches: &[(
            "write",
            "self.durable_applied.store(last.position.applied_index, Ordering::Release);",
            "let applied = self.state.read().position.applied_index;
             self.durable_applied.store(applied, Ordering::Release);",
        )],
    },
    Mutant {
        name: "skip the STATE update when a segment is sealed",
        krate: "store",
        patches: &[("write", "self.persist_mark(flushed)?; let path", "let path")],
    },
    Mutant {
        name: "let a replaced state overwrite STATE",
        krate: "store",
        patches: &[(
            "persist_mark",
            "let is_due = !flushed.is_replaced && flushed.persisted_mark != flushed.mark;",
            "let is_due = flushed.persisted_mark != flushed.mark;",
        )],
    },
    Mutant {
        name: "treat a full disk as fatal in the store",
        krate: "store",
        patches: &[(
            "full",
            "Err(error) if is_no_space(&error) => Ok(None),",
            "Err(error) if is_no_space(&error) && op.is_empty() => Ok(None),",
        )],
    },
    Mutant {
        name: "load segments of an older epoch",
        krate: "store",
        patches: &[(
            "classify",
            "(SEGMENT, Some(&[epoch, seq, generation])) if epoch == self.files.epoch => {",
            "(SEGMENT, Some(&[epoch, seq, generation])) if epoch <= self.files.epoch => {",
        )],
    },
    Mutant {
        name: "skip the sync of a restored state",
        krate: "store",
        patches: &[
            ("segment", "self.sync.restart(&*segment.file).map_err(failed)?;", ""),
            ("copy", "if writes.is_multiple_of(SYNC_WRITES) {", "if writes == 0 {"),
        ],
    },
    Mutant {
        name: "remove the old state before the restored one is current",
        krate: "store",
        patches: &[(
            "install",
            "opened.state.tail.set_changes(changes);",
            "opened.state.tail.set_changes(changes); drop(old.files.remove_all());",
        )],
    },
    Mutant {
        name: "skip the final checksum of a store snapshot",
        krate: "store",
        patches: &[(
            "read_all",
            "if u32::from_le_bytes(input.array()?) != crc {",
            "if u32::from_le_bytes(input.array()?) != crc && crc == 0 {",
        )],
    },
    Mutant {
        name: "remove history before the compact revision is durable (etcd #17780)",
        krate: "store",
        patches: &[(
            "durable_limits",
            "(flushed.persisted_compact_revision, flushed.mark,",
            "(self.state.read().position.compact_revision, flushed.mark,",
        )],
    },
    Mutant {
        name: "remove history before `STATE` records the compaction",
        krate: "store",
        patches: &[
            (
                "durable_limits",
                "if is_begun || flushed.persisted_compact_revision < flushed.position.compact_revision {",
                "if is_begun {",
            ),
            (
                "durable_limits",
                "(flushed.persisted_compact_revision, flushed.mark,",
                "(flushed.position.compact_revision, flushed.mark,",
            ),
        ],
    },
    Mutant {
        name: "drop a tombstone at the compact revision (etcd #18089)",
        krate: "store",
        patches: &[("is_kept", "!is_tombstone || last.main == compact_revision", "!is_tombstone")],
    },
    Mutant {
        name: "keep one version too few when compacting",
        krate: "store",
        patches: &[(
            "compact",
            "versions.partition_point(|version| is_obsolete(version.at()));",
            "versions.partition_point(|version| version.main <= compact_revision);",
        )],
    },
    Mutant {
        name: "drop a tombstone before the put that it deletes",
        krate: "store",
        patches: &[(
            "is_needed_tombstone",
            "&& self.floor < at.main",
            "&& self.floor < at.main && self.floor == i64::MIN",
        )],
    },
    Mutant {
        name: "drop a tombstone when only some older segments are clean",
        krate: "store",
        patches: &[(
            "plan_rewrite",
            "usage.tombstones.clean_at).min().unwrap_or(i64::MAX);",
            "usage.tombstones.clean_at).max().unwrap_or(i64::MAX);",
        )],
    },
    Mutant {
        name: "retain tombstones forever",
        krate: "store",
        patches: &[(
            "choose_for_tombstones",
            "if tombstones <= tolerance.tombstone_bytes.max(",
            "if tombstones <= u64::MAX.max(",
        )],
    },
    Mutant {
        name: "let a version above the compact revision supersede a tombstone",
        krate: "store",
        patches: &[(
            "covers",
            "self.last_upto(compact_revision)",
            "self.last_upto(compact_revision.max(i64::MAX))",
        )],
    },
    Mutant {
        name: "lose the last position in a segment rewrite",
        krate: "store",
        patches: &[(
            "publish",
            "let is_open = 0 < self.frame_count || self.last_written < self.last_read.0;",
            "let is_open = 0 < self.frame_count;",
        )],
    },
    Mutant {
        name: "publish an unsynced segment rewrite",
        krate: "store",
        patches: &[(
            "publish",
            "if !self.write_out(0)? || !self.sync()? {",
            "if !self.write_out(0)? {",
        )],
    },
    Mutant {
        name: "keep a rewritten segment after its publication found the disk full",
        krate: "store",
        patches: &[(
            "publish",
            "files.remove(&self.path).map_err(|error| Fatal::io(\"compact\", error))?;",
            "",
        )],
    },
    Mutant {
        name: "copy frames in a rewrite without verifying them",
        krate: "store",
        patches: &[(
            "verify",
            "if header.covers(frame, salt) {",
            "if header.covers(frame, salt) || header.seq != 0 {",
        )],
    },
    Mutant {
        name: "accept a large frame with a wrong checksum",
        krate: "store",
        patches: &[(
            "verify_frame",
            "if checksum != header.checksum() {",
            "if checksum != header.checksum() && header.seq == 0 {",
        )],
    },
    Mutant {
        name: "publish a checkpoint before its records are durable",
        krate: "store",
        patches: &[(
            "finish_checkpoint",
            "self.flush()?; if self.is_full() {",
            "if self.is_full() {",
        )],
    },
    Mutant {
        name: "skip the checksums of checkpoint blocks",
        krate: "store",
        patches: &[(
            "refill",
            "self.crc == self.block.crc",
            "self.crc == self.block.crc || 0 < self.read",
        )],
    },
    Mutant {
        name: "serve an overwritten value from the cache",
        krate: "store",
        patches: &[("put", "old.copy_from_slice(value);", "drop(&mut old);")],
    },
    Mutant {
        name: "cache a stale value that was read from disk",
        krate: "store",
        patches: &[("warm", "if entry.newest_at() == at &&", "if entry.newest_at() >= at &&")],
    },
    Mutant {
        name: "count deleted keys",
        krate: "store",
        patches: &[(
            "is_live_at",
            "_ if self.newest.main <= revision => !self.is_tombstone(),",
            "_ if self.newest.main <= revision => true,",
        )],
    },
    Mutant {
        name: "reuse sub revisions within a transaction",
        krate: "store",
        patches: &[(
            "next",
            "self.next_sub = next_sub(self.next_sub); at",
            "self.next_sub = next_sub(0); at",
        )],
    },
    Mutant {
        name: "advance the revision for a transaction without writes",
        krate: "store",
        patches: &[(
            "revision",
            "if self.next_sub == 0 { self.main - 1 } else { self.main }",
            "if self.next_sub == u32::MAX { self.main - 1 } else { self.main }",
        )],
    },
    Mutant {
        name: "accept a second compaction at the same revision",
        krate: "store",
        patches: &[(
            "compact",
            "if request.revision <= compact_revision {",
            "if request.revision < compact_revision {",
        )],
    },
    Mutant {
        name: "serve a read below the compact revision",
        krate: "store",
        patches: &[(
            "check_revision",
            "if requested < state.compact_revision {",
            "if requested < state.compact_revision - 1 {",
        )],
    },
    Mutant {
        name: "continue a read after its revision is compacted",
        krate: "store",
        patches: &[(
            "select",
            "if !selection.is_pinned() && selection.at() < self.state.position.compact_revision {",
            "if selection.at() < self.state.position.compact_revision.min(0) {",
        )],
    },
    Mutant {
        name: "hash events that compaction may have removed",
        krate: "store",
        patches: &[("add", "self.compact_revision < at.main", "0 < at.main")],
    },
    Mutant {
        name: "deliver compacted events to watchers",
        krate: "store",
        patches: &[(
            "scan_stored",
            "if at.main <= compact_revision {",
            "if at.main <= compact_revision.min(0) {",
        )],
    },
    Mutant {
        name: "deliver events before a watcher's start revision",
        krate: "store",
        patches: &[(
            "begin_history",
            "cursor.from = from.max(revision + 1);",
            "cursor.from = revision + 1;",
        )],
    },
    Mutant {
        name: "do not wake watchers after a restore",
        krate: "store",
        patches: &[(
            "restored",
            "idle.into_iter().for_each(|cursor| self.enqueue(cursor));",
            "drop(idle);",
        )],
    },
    Mutant {
        name: "split a revision across watch batches",
        krate: "store",
        patches: &[("ends_before", "self.last != revision &&", "")],
    },
    Mutant {
        name: "expire a lease after half its TTL",
        krate: "store",
        patches: &[(
            "follow",
            "let ends = now.saturating_add(ttl);",
            "let ends = now.saturating_add(ttl / 2);",
        )],
    },
    Mutant {
        name: "keep a lease's deadline after a renewal",
        krate: "store",
        patches: &[(
            "follow",
            "known.renewed_at == lease.renewed_at)",
            "known.renewed_at <= lease.renewed_at)",
        )],
    },
    Mutant {
        name: "expire a lease that was renewed in the meantime",
        krate: "store",
        patches: &[(
            "expire",
            ".is_some_and(|it| it.renewed_at == renewed_at)",
            ".is_some_and(|it| it.renewed_at >= renewed_at)",
        )],
    },
    Mutant {
        name: "let the lease listing fill a segment",
        krate: "store",
        patches: &[(
            "seal_frame",
            "self.segment_bytes.max(2 * least as u64)",
            "self.segment_bytes.max(0 * least as u64)",
        )],
    },
    Mutant {
        name: "treat the frame with the lease listing as torn (pitfall D7)",
        krate: "store",
        patches: &[(
            "durable_limits",
            "let has_tables = self.state.read().tables.are_used();",
            "let has_tables = self.state.read().tables.are_used() && self.options.segment_bytes == 0;",
        )],
    },
    Mutant {
        name: "assume that a segment without frames lists all leases",
        krate: "store",
        patches: &[(
            "last_frame_segment",
            "self.offset <= SEGMENT_HEADER_BYTES as u64;",
            "self.offset < SEGMENT_HEADER_BYTES as u64;",
        )],
    },
    Mutant {
        name: "omit unflushed frames from a snapshot",
        krate: "store",
        patches: &[(
            "of",
            "for chunk in chunks { match parts",
            "for chunk in chunks.into_iter().take(0) { match parts",
        )],
    },
    Mutant {
        name: "do not persist a position without events",
        krate: "store",
        patches: &[(
            "mark",
            "if self.open.position != *position || !trailer.is_empty() {",
            "if self.open.position.revision != position.revision {",
        )],
    },
    Mutant {
        name: "omit the compact revision from frames",
        krate: "store",
        patches: &[(
            "seal_frame",
            "FrameHeader::seal_with(&mut open.bytes, start, salt, what, position, content);",
            "let written = Position { compact_revision: -1, ..*position };
             FrameHeader::seal_with(&mut open.bytes, start, salt, what, &written, content);",
        )],
    },
    Mutant {
        name: "treat frames that a checkpoint refers to as torn (pitfall D7)",
        krate: "store",
        patches: &[("durable_mark", "|last| last.max(self.mark))", "|last| last.min(self.mark))")],
    },
    Mutant {
        name: "silently skip events that are compacted during a scan",
        krate: "store",
        patches: &[(
            "scan_stored",
            "if is_overtaken { Err(",
            "if is_overtaken && history.position.revision == 0 { Err(",
        )],
    },
    Mutant {
        name: "report compaction as complete after it found the disk full",
        krate: "store",
        patches: &[(
            "compact_step",
            "if *done < *walked && sealed_seq.is_none() && stall.is_none() {",
            "if *done < *walked {",
        )],
    },
    Mutant {
        name: "remove obsolete files before the directory is synced",
        krate: "store",
        patches: &[("open", "files.sync_dir().map_err(io)?; let mut found =", "let mut found =")],
    },
    Mutant {
        name: "keep the previous checkpoint after a crash",
        krate: "store",
        patches: &[("recover", "older.try_for_each(|path| remove(&files, path))?;", "")],
    },
];
