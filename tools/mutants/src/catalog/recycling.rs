//! Mutants of the reuse of log segments.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "recycling: expose the old contents of a segment",
        krate: "disk",
        patches: &[(
            "is_hidden",
            "old_word != 0 && (word ^ old_word).count_ones() <= 1",
            "old_word != 0 && word == 0",
        )],
    },
    Mutant {
        name: "recycling: expose an old sector with a flipped bit",
        krate: "disk",
        patches: &[("is_hidden", "(word ^ old_word).count_ones() <= 1", "word == old_word")],
    },
    Mutant {
        name: "recycling: write a payload word that resembles the old one",
        krate: "disk",
        patches: &[(
            "has_distinct_tails",
            "is_new(word, end, old_words)",
            "is_new(word, end, &old_words[..0])",
        )],
    },
    Mutant {
        name: "recycling: write a header word that resembles the old one",
        krate: "disk",
        patches: &[(
            "try_encode_frame",
            "is_new(header_tail, offset + FRAME_ALIGN as u64, old_words)",
            "header_tail != 0",
        )],
    },
    Mutant {
        name: "recycling: write a word that one flipped bit hides",
        krate: "disk",
        patches: &[(
            "is_new",
            "DISTANCE_MIN <= (word ^ old).count_ones()",
            "2 <= (word ^ old).count_ones()",
        )],
    },
    Mutant {
        name: "recycling: keep a sector whose old word resembles zero",
        krate: "disk",
        patches: &[("RecycledFile::prepare", "*sector != [0; SECTOR_BYTES]", "sector.is_empty()")],
    },
    Mutant {
        name: "recycling: append without filling the last sector",
        krate: "disk",
        patches: &[("RecycledFile::append", "to_usize(end - offset)", "len.min(to_usize(end))")],
    },
    Mutant {
        name: "recycling: accept a corrupt table",
        krate: "disk",
        patches: &[(
            "RecycledFile::load",
            "crc32c::crc32c(&table) != table_crc",
            "table.is_empty()",
        )],
    },
    Mutant {
        name: "recycling: remove the table before the erasure is durable",
        krate: "disk",
        patches: &[(
            "Erasure::step",
            "file.sync_data()",
            "if is_zeroed { file.sync_data() } else { Ok(()) }",
        )],
    },
    Mutant {
        name: "recycling: erase the sector of the last record",
        krate: "disk",
        patches: &[(
            "Erasure::step",
            "frames_end.next_multiple_of(SECTOR)",
            "frames_end - frames_end % SECTOR",
        )],
    },
    Mutant {
        name: "recycling: reuse a file that has a reader",
        krate: "disk",
        patches: &[(
            "RecyclingPool::prepare",
            "Arc::get_mut(&mut file).is_some()",
            "Arc::get_mut(&mut file).is_none_or(|_| true)",
        )],
    },
    Mutant {
        name: "recycling: reuse a file that has another link",
        krate: "disk",
        patches: &[("has_one_name", "count == 1", "0 < count")],
    },
    Mutant {
        name: "recycling: keep files on a nearly full disk",
        krate: "disk",
        patches: &[(
            "has_ample_space",
            "needed <= space.free",
            "needed <= space.capacity.max(needed)",
        )],
    },
    Mutant {
        name: "recycling: reuse a file whose purge is not durable",
        krate: "log",
        patches: &[("Log::remove_segments_before", "result.is_ok()", "true")],
    },
    Mutant {
        name: "recycling: reuse a file after a failed sync",
        krate: "log",
        patches: &[("Recycling::on_full_disk", "self.reusable.clear()", "()")],
    },
    Mutant {
        name: "recycling: ignore the gate",
        krate: "log",
        patches: &[("Recycling::keep", "self.gate.is_open()", "true")],
    },
    Mutant {
        name: "recycling: ignore the veto of a host's replica",
        krate: "log",
        patches: &[("RecyclingGate::is_open", "Ordering::SeqCst) == 0", "Ordering::SeqCst) < 9")],
    },
    Mutant {
        name: "recycling: reuse a shared segment after a failed sync",
        krate: "log",
        patches: &[("FrameWriter::finish", "self.maker.recycling.on_full_disk()", "()")],
    },
    Mutant {
        name: "recycling: erase the frames that a host writes after its start",
        krate: "log",
        patches: &[(
            "Recovery::run",
            "open.sealed_at = None",
            "open.sealed_at = open.sealed_at.or(None)",
        )],
    },
    Mutant {
        name: "recycling: erase the rewritten copy of a shared segment",
        krate: "log",
        patches: &[("Rewrite::install", "maker.recycling.on_replacement(number);", "")],
    },
    Mutant {
        name: "recycling: take old contents for unknown records after corruption",
        krate: "log",
        patches: &[("LossScan::segment", "view.as_ref()", "view.as_ref().filter(|_| false)")],
    },
];
