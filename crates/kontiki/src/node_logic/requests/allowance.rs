//! The memory that a node on a shared host may take for new commands.

/// The memory of an entry, excluding its command.
const OVERHEAD_BYTES: usize = 32;

/// A node's view of its host's memory budget, valid for one turn.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Allowance {
    /// The unused budget. One command may exceed it, so that commands of any size are possible.
    pub(crate) free: usize,
    /// The amount that the node may take even if no budget is left.
    pub(crate) reserve: usize,
}

impl Allowance {
    /// Deducts a command. Returns `false` if it must be rejected.
    pub(crate) fn take(&mut self, command_bytes: usize) -> bool {
        let bytes = command_bytes.saturating_add(OVERHEAD_BYTES);
        let is_allowed = 0 < self.free || bytes <= self.reserve;
        if is_allowed {
            self.free = self.free.saturating_sub(bytes);
            self.reserve = self.reserve.saturating_sub(bytes);
        }
        is_allowed
    }
}
