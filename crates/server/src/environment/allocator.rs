//! What the memory budget needs from the global allocator, which the program chooses.

use std::sync::OnceLock;

static ALLOCATOR: OnceLock<Allocator> = OnceLock::new();

struct Allocator {
    purge: fn(),
    unmaps_freed_memory: bool,
}

/// Describes the global allocator to every server of this process. Only the first call has an effect.
///
/// `purge` returns freed memory to the kernel. Locked memory is returned only if the allocator unmaps it.
pub fn register_allocator(purge: fn(), unmaps_freed_memory: bool) {
    ALLOCATOR.get_or_init(|| Allocator { purge, unmaps_freed_memory });
}

/// Does nothing in a program that has registered no allocator.
pub(crate) fn purge() {
    if let Some(allocator) = ALLOCATOR.get() {
        (allocator.purge)();
    }
}

pub(crate) fn unmaps_freed_memory() -> bool {
    ALLOCATOR.get().is_some_and(|allocator| allocator.unmaps_freed_memory)
}
