//! Lets the small commands of concurrent callers share an allocation.
//!
//! The log's limits count only a command's own bytes, although it keeps its whole chunk alive. That is
//! accurate if the other commands of the chunk are in the log too. After commands were canceled or
//! rejected, sharing therefore pauses until as many bytes have been applied.

use bytes::BytesMut;

#[cfg(any(feature = "serde", test))]
const CHUNK_BYTES: usize = 4 << 10;

/// A larger command has its own allocation.
#[cfg(any(feature = "serde", test))]
const SHARED_BYTES_MAX: usize = CHUNK_BYTES / 8;

#[derive(Debug, Default)]
pub(super) struct Chunks {
    unused: BytesMut,
    /// The bytes of chunks that may be alive without being counted, less the bytes applied since.
    wasted_bytes: usize,
}

/// What a command has taken from [`Chunks`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    bytes: usize,
    is_shared: bool,
    pub(super) is_applied: bool,
}

impl Chunks {
    /// Concatenates `parts` in a chunk, if they may share one. `pending` counts the session's commands.
    #[cfg(any(feature = "serde", test))]
    #[inline]
    pub(super) fn try_share(
        &mut self,
        parts: [&[u8]; 2],
        pending: usize,
    ) -> (Option<bytes::Bytes>, Usage) {
        let bytes = parts[0].len() + parts[1].len();
        let is_shared = bytes <= SHARED_BYTES_MAX && self.wasted_bytes == 0;
        let content = is_shared.then(|| {
            if self.unused.capacity() < bytes {
                // No budget counts the unused part, so it is smaller than the pending commands.
                let count = pending.div_ceil(2).min(CHUNK_BYTES / bytes);
                self.unused = BytesMut::with_capacity(count * bytes);
            }
            parts.iter().for_each(|part| self.unused.extend_from_slice(part));
            self.unused.split().freeze()
        });
        (content, Usage { bytes, is_shared, is_applied: false })
    }

    /// Records the end of a command, after which `pending` remain.
    #[inline]
    pub(super) fn on_finished(&mut self, usage: Usage, pending: usize) {
        if usage.is_applied {
            self.wasted_bytes = self.wasted_bytes.saturating_sub(usage.bytes);
        } else if usage.is_shared {
            self.wasted_bytes = self.wasted_bytes.saturating_add(usage.bytes);
        }
        if pending == 0 {
            self.unused = BytesMut::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs 100 rounds of 64 commands, of which `applied` succeed. Returns how many of the successful and
    /// of the other commands have shared a chunk.
    fn count_shared(applied: usize) -> [usize; 2] {
        let mut chunks = Chunks::default();
        let mut shared = [0; 2];
        for _ in 0..100 {
            let round: Vec<_> =
                (1..=64).map(|pending| chunks.try_share([b"head", b"body"], pending)).collect();
            for (nth, (content, usage)) in round.into_iter().enumerate() {
                assert!(content.as_ref().is_none_or(|content| content == "headbody"));
                shared[usize::from(applied <= nth)] += usize::from(content.is_some());
                chunks.on_finished(Usage { is_applied: nth < applied, ..usage }, 63 - nth);
            }
        }
        shared
    }

    #[test]
    fn canceled_commands_pin_no_more_than_the_applied_ones_and_one_round() {
        assert_eq!(count_shared(64), [6_400, 0]);
        let [applied, canceled] = count_shared(2);
        assert!(canceled <= 2 * 100 + 64, "{canceled}");
        assert!(2 < applied, "sharing must resume");
    }
}
