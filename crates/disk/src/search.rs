//! Finds the frame headers that follow a corrupt region of a segment.
//!
//! A header's checksum is seeded with the segment's secret salt, so a header can be validated
//! without the preceding frames. A valid header proves that the frame was written to this segment.
//! It does not prove that the payload is intact.

use std::path::Path;

use crate::{
    DiskError, DiskFile, FRAME_ALIGN, FrameSpec,
    frame::FrameHeader,
    scan::{SEQ_AHEAD_MAX, WINDOW_BYTES},
};

/// A window that cannot be read is retried in pieces of this size.
const PIECE_BYTES: usize = 4096;

/// The intact frame headers found after a corrupt position in a segment.
#[doc(alias = "salvage")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Survivors {
    /// The headers, in file order. Their payloads are not verified.
    pub frames: Vec<FrameSpec>,
    /// The end offset of the last frame according to its header, or the start of the search if none
    /// was found.
    pub frames_end: u64,
    /// The offset just past the last byte that is nonzero or unreadable.
    pub used_end: u64,
}

/// Searches for intact frame headers with a sequence number greater than `seq`. The search starts
/// at offset `from`, which must be a multiple of 64.
///
/// # Errors
///
/// Fails if the file length cannot be determined. Unreadable bytes are skipped.
#[doc(alias = "salvage")]
pub fn find_survivors(
    file: &dyn DiskFile,
    path: &Path,
    salt: u32,
    seq: u64,
    from: u64,
) -> Result<Survivors, DiskError> {
    let len = file.len().map_err(DiskError::io("stat", path))?;
    let mut found = Survivors { frames: Vec::new(), frames_end: from, used_end: from };
    let mut at = from;
    let mut window = vec![0; WINDOW_BYTES];
    while at < len {
        let rest = usize::try_from(len - at).unwrap_or(usize::MAX);
        let step = WINDOW_BYTES.min(rest);
        if file.read_at(at, &mut window[..step]).is_ok() {
            found.search(&window[..step], at, salt, seq);
        } else {
            for piece in (0..step).step_by(PIECE_BYTES) {
                let (offset, len) = (at + piece as u64, PIECE_BYTES.min(step - piece));
                if file.read_at(offset, &mut window[..len]).is_ok() {
                    found.search(&window[..len], offset, salt, seq);
                } else {
                    found.used_end = offset + len as u64;
                }
            }
        }
        at += step as u64;
    }
    Ok(found)
}

impl Survivors {
    fn search(&mut self, bytes: &[u8], at: u64, salt: u32, seq: u64) {
        let plausible = seq + 1..seq.saturating_add(SEQ_AHEAD_MAX);
        let (chunks, _) = bytes.as_chunks::<FRAME_ALIGN>();
        for (offset, chunk) in (at..).step_by(FRAME_ALIGN).zip(chunks) {
            let header = chunk.first_chunk().and_then(|chunk| FrameHeader::decode(chunk, salt));
            if let Some(header) = header.filter(|header| plausible.contains(&header.spec.seq)) {
                self.frames.push(header.spec);
                self.frames_end = offset + header.len as u64;
            }
        }
        if let Some(last) = bytes.iter().rposition(|&byte| byte != 0) {
            self.used_end = at + last as u64 + 1;
        }
    }
}
