//! A thread-local pool that reuses buffers while they are still in the CPU cache.
//!
//! The allocator cycles through its free memory, so each large response would otherwise miss the
//! cache.

use std::{cell::RefCell, ops::RangeInclusive};

use bytes::{Bytes, BytesMut};

/// The maximum number of buffers per thread.
const POOLED_MAX: usize = 16;

/// Buffers outside of this range are left to the allocator.
const POOLED_BYTES: RangeInclusive<usize> = 4 << 10..=128 << 10;

thread_local! {
    /// Ordered from least to most recently used.
    static POOL: RefCell<Vec<BytesMut>> = const { RefCell::new(Vec::new()) };
}

/// An empty buffer with at least this capacity, and at most twice as much.
pub(crate) fn take(capacity: usize) -> BytesMut {
    let fits = |buffer: &BytesMut| (capacity..=2 * capacity).contains(&buffer.capacity());
    let kept = POOL.with_borrow_mut(|kept| kept.iter().rposition(fits).map(|at| kept.remove(at)));
    kept.unwrap_or_else(|| BytesMut::with_capacity(capacity))
}

/// Returns a buffer to the pool.
pub(crate) fn give_back(mut buffer: BytesMut) {
    buffer.clear();
    // Reclaim any capacity that was consumed at the front.
    let _gained = buffer.try_reclaim(buffer.capacity() + 1);
    if POOLED_BYTES.contains(&buffer.capacity()) {
        // The pool is unavailable while the thread exits.
        let _ended = POOL.try_with(|kept| {
            let mut kept = kept.borrow_mut();
            if kept.len() < POOLED_MAX {
                kept.push(buffer);
            }
        });
    }
}

/// Freezes a buffer, which returns to the pool when its last slice is dropped.
pub(crate) fn freeze(buffer: BytesMut) -> Bytes {
    struct Pooled(BytesMut);

    impl AsRef<[u8]> for Pooled {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    impl Drop for Pooled {
        fn drop(&mut self) {
            give_back(std::mem::take(&mut self.0));
        }
    }

    if POOLED_BYTES.contains(&buffer.capacity()) {
        Bytes::from_owner(Pooled(buffer))
    } else {
        buffer.freeze()
    }
}

#[cfg(test)]
mod tests {
    use bytes::{Buf as _, BufMut as _};

    use super::*;

    #[test]
    fn buffers_are_reused_in_lifo_order() {
        let mut first = take(20_000);
        first.put_slice(b"written");
        let place = first.as_ptr();
        let sent = freeze(first);
        let part = sent.slice(2..);
        drop(sent);
        assert_ne!(take(20_000).as_ptr(), place, "a slice of the buffer is still in use");
        drop(part);
        let mut again = take(15_000);
        assert_eq!((again.as_ptr(), again.len()), (place, 0));
        again.put_slice(&[7; 15_000]);
        again.advance(14_000);
        give_back(again);
        assert_eq!(take(20_000).as_ptr(), place, "the full capacity is reclaimed");
    }

    #[test]
    fn the_pool_limits_buffer_size_and_count() {
        let kept = || POOL.with_borrow(Vec::len);
        for capacity in [100, 1 << 20] {
            drop(freeze(BytesMut::with_capacity(capacity)));
            assert_eq!(kept(), 0, "{capacity}");
        }
        (0..100).for_each(|_| give_back(BytesMut::with_capacity(8 << 10)));
        assert_eq!(kept(), POOLED_MAX);
        assert!(take(100).capacity() <= 200, "a small response must not use a large buffer");
    }
}
