//! Counts the situations that runs have reached, to detect checks that never trigger.

macro_rules! events {
    ($($name:ident $text:literal,)*) => {
        #[derive(Clone, Copy, Debug)]
        pub(super) enum Covered { $($name,)* }

        const NAMES: &[&str] = &[$($text,)*];
    };
}

events! {
    Login "logins",
    AuthChange "auth changes",
    Denial "requests denied",
    StaleCommand "commands rejected at apply",
    Write "authorized writes",
    LinearizableRead "linearizable reads",
    SerializableRead "serializable reads",
    UnreadyMember "requests to members that were not ready",
    Cancellation "requests canceled",
    Grant "locks and elections won",
    GrantAfterRetry "locks and elections won after a retry",
    Observation "leaders observed",
    Renewal "leases renewed",
    Expiry "leases expired",
    WatchEvent "watch events",
    WatchRevoked "watches revoked",
    StaleWatch "watches confirmed from a stale auth table",
    Backup "backups downloaded",
    Restore "clusters restored",
    RestorePoint "archive points restored",
    VerifiedPoint "verified archive points restored",
    ClockStep "wall clocks set wrong",
    Import "imports completed",
    RestrictedWrite "writes rejected during an import",
    RestrictedRead "reads rejected during an import",
    DiskRecovery "full disks recovered",
    UnequalDisks "unequal disks recovered by a bare quorum",
    MemoryRecovery "blocked members resumed",
    RefusedDeletion "deletions refused for lack of memory",
    ResumedWatch "watches resumed in a surge",
    HeavyRead "heavy reads",
    LightRead "light reads with a latency limit",
    TwoCopies "writes that required two copies",
    FullTolerance "healthy clusters that reported full tolerance",
    SafeKill "members killed that were reported as safe to stop",
    KeptStore "corrupt stores kept as the only copy",
    Rebuild "clusters rebuilt",
    Probe "members probed after the faults",
}

/// Counts how often each class of server event occurred.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Coverage([u64; NAMES.len()]);

impl Default for Coverage {
    fn default() -> Self {
        Self([0; NAMES.len()])
    }
}

impl Coverage {
    /// Returns each class with its count.
    #[must_use]
    pub fn rows(&self) -> Vec<(&'static str, u64)> {
        NAMES.iter().copied().zip(self.0).collect()
    }

    pub(super) fn count(&mut self, event: Covered) {
        self.0[event as usize] += 1;
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, count)| *sum += count);
    }
}
