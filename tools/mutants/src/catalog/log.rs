//! Mutants of the log and the disk.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "keep the surplus spare of a concurrent preallocation (regression)",
        krate: "disk",
        patches: &[(
            "SparePool::fill",
            "(self.shared.wanted < ready.len())",
            "(self.shared.wanted < ready.len() && ready[0].bytes < current)",
        )],
    },
    Mutant {
        name: "accept a log that ends before its end marker (regression)",
        krate: "log",
        patches: &[("read", "last.tail.seq < recorded.seq", "recorded.seq == u64::MAX")],
    },
    Mutant {
        name: "accept a shared log that ends before its end marker (regression)",
        krate: "log",
        patches: &[(
            "Recovery::replay",
            "required <= tail.seq",
            "required <= tail.seq || end.is_none()",
        )],
    },
    Mutant {
        name: "include an unsynced record in the end marker",
        krate: "log",
        patches: &[("Log::record_end", "seq: end.seq - 1", "seq: end.seq")],
    },
    Mutant {
        name: "keep the end marker of a quarantined log",
        krate: "log",
        patches: &[(
            "CorruptLog::execute",
            "EndMarker::remove(&**self.disk, self.segments_dir)?;",
            "",
        )],
    },
    Mutant {
        name: "skip the sync after a log write (pitfall D3)",
        krate: "log",
        patches: &[(
            "flush",
            "result.and_then(|()| file.sync_data().map_err(DiskError::making(\"sync\", path)));",
            "result.and_then(|()| file.len().map(drop).map_err(DiskError::making(\"sync\", path)));",
        )],
    },
    Mutant {
        name: "trust the page cache after a failed log sync (pitfall D4)",
        krate: "log",
        patches: &[(
            "make_last_frame_durable",
            "let Some(offset) = self.last_frame else { return Ok(()) };",
            "let Some(offset) = self.last_frame.filter(|_| false) else { return Ok(()) };",
        )],
    },
    Mutant {
        name: "accept log writes after a failed sync (pitfall D4)",
        krate: "log",
        patches: &[(
            "or_poison",
            "self.is_poisoned |= !matches!(result, Ok(_) | Err(LogError::NoSpace { .. }));",
            "self.is_poisoned |= false;",
        )],
    },
    Mutant {
        name: "do not persist a vote that is written with entries (pitfall B5)",
        krate: "log",
        patches: &[(
            "spec",
            "flags: if self.hard_state.is_some() { HAS_HARD_STATE } else { 0 },",
            "flags: if self.hard_state.is_some() && self.entries.is_empty() { HAS_HARD_STATE } else { 0 },",
        )],
    },
    Mutant {
        name: "skip the directory sync after renaming a small file (pitfall D5)",
        krate: "disk",
        patches: &[(
            "replace",
            "disk.sync_dir(dir).map_err(DiskError::io(\"sync\", dir))",
            "{ drop(dir); Ok(()) }",
        )],
    },
    Mutant {
        name: "skip the directory sync after renaming a log segment (pitfall D5)",
        krate: "disk",
        patches: &[(
            "become_segment",
            "disk.sync_dir(dir).map_err(DiskError::io(\"sync\", dir))?; Ok(self.spare.file)",
            "let _ = dir; Ok(self.spare.file)",
        )],
    },
    Mutant {
        name: "replace a small file in place (verdi #51)",
        krate: "disk",
        patches: &[(
            "replace",
            "let temporary = self.path.with_extension(\"tmp\");",
            "let temporary = self.path.clone();",
        )],
    },
    Mutant {
        name: "skip the checksum of a log record",
        krate: "disk",
        patches: &[(
            "next_frame",
            "if crc32c::crc32c_append(crc_before, &frame[8..]) != header.crc {",
            "if crc32c::crc32c_append(crc_before, &frame[8..]) != header.crc && crc_before == 0 {",
        )],
    },
    Mutant {
        name: "treat a corrupt log record as torn (pitfall D7)",
        krate: "disk",
        patches: &[(
            "next_frame",
            "if has_unwritten_sector(frame, offset) {",
            "if has_unwritten_sector(frame, offset) || crc_before != 0 {",
        )],
    },
    Mutant {
        name: "do not wipe the remains of a torn write (etcd #22442)",
        krate: "log",
        patches: &[("complete", "wipe(&last.segment, &last.tail)?;", "")],
    },
    Mutant {
        name: "resurrect truncated entries during recovery (etcd #22442)",
        krate: "log",
        patches: &[(
            "entries",
            "return Err(format!(\"entries between {last} and index {first} are missing\"));
             }
             self.entries.truncate(first);",
            "return Err(format!(\"entries between {last} and index {first} are missing\"));
             }
             self.entries.truncate(last.index.next());",
        )],
    },
    Mutant {
        name: "ignore a missing log segment (pitfall D7)",
        krate: "log",
        patches: &[(
            "read",
            "&& end.segment.number + 1 != number",
            "&& end.segment.number == number",
        )],
    },
    Mutant {
        name: "ignore the missing successor of a sealed log segment (pitfall D7)",
        krate: "log",
        patches: &[(
            "read",
            "if last.is_sealed {",
            "if last.is_sealed && last.last_frame.is_none() {",
        )],
    },
    Mutant {
        name: "purge a segment that is still needed (compaction past its bound)",
        krate: "log",
        patches: &[(
            "purge",
            "let kept = entries.first_segment_after(upto.index, self.current.number);",
            "let kept = entries.first_segment_after(upto.index, self.current.number).saturating_add(1).min(self.current.number);",
        )],
    },
    Mutant {
        name: "remove segments before the purge record is durable",
        krate: "log",
        patches: &[(
            "purge",
            "start.encode(&mut self.buf);
             self.append(&spec)?;
             let at = start.at;
             self.purged_to = Some(start);
             self.sync()?;",
            "start.encode(&mut self.buf); drop(spec); let at = start.at;",
        )],
    },
    Mutant {
        name: "treat a read error as the end of the log (openraft #1795, pitfall M14)",
        krate: "log",
        patches: &[
            ("read", "span.read(&mut read).inspect_err", "if span.read(&mut read).inspect_err"),
            ("read", ".max(*unreadable); })?;", ".max(*unreadable); }).is_err() { break; }"),
        ],
    },
    Mutant {
        name: "return an entry with a wrong checksum",
        krate: "log",
        patches: &[(
            "into_entry",
            "if crc32c::crc32c(&data) != self.checksum {",
            "if crc32c::crc32c(&data) != self.checksum && data.is_empty() {",
        )],
    },
    Mutant {
        name: "poison the log on a full disk",
        krate: "log",
        patches: &[(
            "or_poison",
            "self.is_poisoned |= !matches!(result, Ok(_) | Err(LogError::NoSpace { .. }));",
            "self.is_poisoned |= result.is_err();",
        )],
    },
    Mutant {
        name: "omit the index from an entry's header checksum",
        krate: "log",
        patches: &[(
            "header_check",
            "&index.get().to_le_bytes()",
            "&(index.get() & 0).to_le_bytes()",
        )],
    },
];
