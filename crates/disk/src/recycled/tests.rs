//! Tests the view against each way in which a frame can resemble the old contents.

use std::path::PathBuf;

use super::*;
use crate::{Disk as _, FRAME_ALIGN, encode_frame, sim::SimDisk, unmask};

const BYTES: u64 = 8192;
const SALT: u32 = 0x5A17;
const SPEC: FrameSpec = FrameSpec { kind: 1, flags: 0, seq: 7, user: [0; 40] };

fn path() -> PathBuf {
    "/wal/segment".into()
}

/// Recycles a file that has `old` at `offset`, and ones in the rest of its frames' space.
fn recycle(disk: &SimDisk, offset: u64, old: &[u8]) -> RecycledFile {
    disk.create_dir_all(Path::new("/wal")).unwrap();
    let file = disk.create(&path()).unwrap();
    file.write_at(SEGMENT_HEADER_BYTES, &[0xFF; 4096]).unwrap();
    file.write_at(offset, old).unwrap();
    RecycledFile::prepare(file, &path(), BYTES).unwrap()
}

fn content(view: &RecycledFile) -> Vec<u8> {
    let mut content = vec![1; to_usize(BYTES)];
    view.read_at(0, &mut content).unwrap();
    content
}

/// The old contents are the same frame, with up to three other bits at the end of each sector.
#[test]
fn a_frame_over_its_own_copy_stays_visible_after_any_flip_in_a_last_word() {
    // The second frame's header ends its sector.
    for (offset, payload_len) in [(4096, 1500), (4096 + 448, 0), (4096 + 448, 1024)] {
        for difference in [0, 1, 3, 7] {
            let payload = vec![b'v'; FRAME_ALIGN + payload_len];
            let mut old = payload.clone();
            encode_frame(&SPEC, offset, 99, SALT, &mut old);
            for end in (to_usize(SECTOR - offset % SECTOR)..=old.len()).step_by(SECTOR_BYTES) {
                old[end - 1] ^= difference;
            }
            let disk = SimDisk::new();
            let view = recycle(&disk, offset, &old);
            view.write_at(4096, &vec![0; to_usize(offset - 4096)]).unwrap();
            let mut frame = payload;
            view.encode_frame(&SPEC, offset, 99, SALT, &mut frame).unwrap();
            view.append(offset, &mut frame).unwrap();

            let mut expected = vec![0; to_usize(BYTES)];
            expected[to_usize(offset)..][..frame.len()].copy_from_slice(&frame);
            assert!(content(&view) == expected, "{offset} {difference}");
            let written_end = (offset + frame.len() as u64).next_multiple_of(SECTOR);
            for end in (4096 + SECTOR..=BYTES).step_by(SECTOR_BYTES) {
                for bit in end * 8 - 64..end * 8 {
                    let mut flipped = expected.clone();
                    flipped[to_usize(bit / 8)] ^= u8::from(end <= written_end) << (bit % 8);
                    disk.flip_bit(&path(), bit);
                    assert!(content(&view) == flipped, "{offset} {difference} {bit}");
                    disk.flip_bit(&path(), bit);
                }
            }
        }
    }
}

/// A frame that ends inside a sector leaves zero as its last word.
#[test]
fn a_sector_whose_old_word_is_close_to_zero_is_neither_exposed_nor_hidden() {
    for old_word in [0_u64, 1, 3, 7] {
        let disk = SimDisk::new();
        let view = recycle(&disk, 4096 + 504, &old_word.to_le_bytes());
        assert!(content(&view) == [0; 8192], "{old_word}");
        view.write_at(4096, b"new").unwrap();
        disk.flip_bit(&path(), (4096 + 504) * 8);
        assert_eq!(&content(&view)[4096..4100], b"new\0", "{old_word}");
    }
}

#[test]
fn unaligned_reads_and_writes_match_a_file_of_zeros() {
    let view = recycle(&SimDisk::new(), 4096, &[]);
    let mut expected = vec![0; to_usize(BYTES)];
    for (offset, len) in [(4160, 64), (4096, 8), (5056, 128), (5120 + 448, 64), (7168, 1024)] {
        view.write_at(offset, &vec![7; len]).unwrap();
        expected[to_usize(offset)..][..len].fill(7);
    }
    for offset in (4090..8192).step_by(3) {
        for len in [1, 8, 509, 1030].map(|len: usize| len.min(8192 - offset)) {
            let mut read = vec![1; len];
            view.read_at(offset as u64, &mut read).unwrap();
            assert!(read == expected[offset..offset + len], "{offset} {len}");
        }
    }
    // The table follows the view.
    assert_eq!(view.read_at(8190, &mut [0; 3]).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    assert_eq!(view.write_at(8190, &[0; 3]).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
}

#[test]
fn a_payload_that_defeats_every_mask_is_refused_and_unchanged() {
    let view = recycle(&SimDisk::new(), 4096, &[]);
    let mut frame = vec![0; FRAME_ALIGN];
    for mask in 0..=u8::MAX {
        let mut pattern = [0; SECTOR_BYTES];
        unmask(SALT, mask, &mut pattern);
        frame.extend(pattern);
    }
    let payload = frame[FRAME_ALIGN..].to_vec();
    assert_eq!(view.encode_frame(&SPEC, 4096, 99, SALT, &mut frame), None);
    assert!(frame[FRAME_ALIGN..] == payload);
}
