//! What the memory budget needs from the global allocator, which the program chooses.

use std::sync::OnceLock;

static ALLOCATOR: OnceLock<Allocator> = OnceLock::new();

struct Allocator {
    purge: fn(),
    purges_locked_memory: bool,
}

/// Describes the global allocator to every server of this process. Only the first call has an effect.
///
/// `purge` returns freed memory to the kernel.
pub fn register_allocator(purge: fn(), purges_locked_memory: bool) {
    ALLOCATOR.get_or_init(|| Allocator { purge, purges_locked_memory });
}

/// Does nothing in a program that has registered no allocator.
pub(crate) fn purge() {
    if let Some(allocator) = ALLOCATOR.get() {
        (allocator.purge)();
    }
}

pub(crate) fn purges_locked_memory() -> bool {
    ALLOCATOR.get().is_some_and(|allocator| allocator.purges_locked_memory)
}
