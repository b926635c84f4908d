//! Runs SQLite on a large stack.
//!
//! SQLite recurses for each wildcard of a `LIKE` pattern, so its default limits allow statements that
//! overflow the stack of a thread. Most of the threads belong to the application's runtime.

#[cfg(all(unix, any(target_arch = "x86_64", target_arch = "aarch64")))]
pub(crate) fn with_large_stack<T>(run: impl FnOnce() -> T) -> T {
    use std::sync::{Mutex, PoisonError};

    use corosensei::{on_stack, stack::DefaultStack};

    /// Only the pages that were used take memory.
    const BYTES: usize = 64 << 20;
    const IDLE_MAX: usize = 16;
    static IDLE: Mutex<Vec<DefaultStack>> = Mutex::new(Vec::new());

    let idle = || IDLE.lock().unwrap_or_else(PoisonError::into_inner);
    let allocate = || {
        let configured = std::env::var("RUST_MIN_STACK").ok().and_then(|bytes| bytes.parse().ok());
        DefaultStack::new(BYTES.max(configured.unwrap_or(0))).ok()
    };
    let reused = idle().pop();
    // Without address space for it, the thread's own stack still suffices for almost every statement.
    let Some(mut stack) = reused.or_else(allocate) else { return run() };
    let result = on_stack(&mut stack, run);
    let mut idle = idle();
    if idle.len() < IDLE_MAX {
        idle.push(stack);
    }
    result
}

#[cfg(not(all(unix, any(target_arch = "x86_64", target_arch = "aarch64"))))]
pub(crate) fn with_large_stack<T>(run: impl FnOnce() -> T) -> T {
    run()
}
