//! Keeps proposals within the memory of the members.
//!
//! These decisions depend on local limits, so they are made before a command enters the log. A
//! deletion carries its limit, and all members then reach the same result.

use std::{
    sync::{Mutex, PoisonError, atomic::Ordering},
    time::Duration,
};

use kontiki::{Applied, Bytes, ProposeError, Rejection};

use crate::{
    memory::MemoryReport,
    state::{
        machine::{
            Reply,
            command::{self, LogCommand},
        },
        members::Member,
        service::Service,
    },
};

/// With this much to spare, no member is about to become full.
const PLENTY_BYTES: u64 = 1 << 30;

/// The interval between the compaction transactions that one member exempts. Each API server sends
/// one every five minutes.
const EXEMPTION_INTERVAL: Duration = Duration::from_secs(1);

/// When the next compaction transaction may be exempted.
#[derive(Debug, Default)]
pub(crate) struct Exemptions(Mutex<Duration>);

impl Exemptions {
    fn take(&self, now: Duration) -> bool {
        let mut next = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = *next <= now;
        if is_due {
            *next = now + EXEMPTION_INTERVAL;
        }
        is_due
    }
}

impl Service {
    /// Like [`propose_within_window`](Self::propose_within_window), but lets Kubernetes compact while
    /// the memory is full.
    pub(super) async fn propose_within_memory(
        &self,
        command: Bytes,
    ) -> Result<Applied<Reply>, ProposeError> {
        let result = self.propose_within_window(command.clone()).await;
        if matches!(result, Err(ProposeError::Rejected(Rejection::NoSpace)))
            && self.may_exempt(&command)
        {
            return self.submit(command::exempt(&command)).await;
        }
        result
    }

    /// Whether no member is close to its limit.
    pub(super) fn has_plenty_of_memory(&self) -> bool {
        let spare = self.memory.smallest_capacity_bytes().saturating_sub(self.memory.data_bytes());
        PLENTY_BYTES <= spare
    }

    /// Whether a write could get this member or a quorum killed, although the data would fit.
    pub(super) fn is_exhausted(&self) -> bool {
        self.signals.is_exhausted.load(Ordering::Relaxed)
            || self.signals.is_quorum_exhausted.load(Ordering::Relaxed)
    }

    /// Attaches a limit to a deletion, even if memory seems plentiful: this member may be far behind.
    pub(super) fn limit_deletion(&self, command: Bytes) -> Bytes {
        if self.memory.smallest_capacity_bytes() == u64::MAX
            || !LogCommand::decode(&command).is_ok_and(|it| it.may_delete_many())
        {
            return command;
        }
        command::with_deletion_limit(self.memory.deletion_limit(&self.store), &command)
    }

    /// Kubernetes compacts only after it has written `compact_rev_key`. If that write were rejected,
    /// the history would never shrink.
    fn may_exempt(&self, command: &Bytes) -> bool {
        let is_full = |(_, report): &(Member, MemoryReport)| report.is_full;
        // The exempt writes must not add up to what would block the members.
        let has_room =
            self.memory.capacity().queue_bytes() / 2 <= self.memory.growth_bytes_max(&self.store);
        has_room
            && (self.memory.is_full() || self.registry.memory_reports().iter().any(is_full))
            && LogCommand::decode(command).is_ok_and(|it| it.announces_compaction())
            && self.write_window.exemptions.take(self.env.now())
    }

    /// Whether a command that adds `growth` bytes must be rejected at once.
    ///
    /// The leader rejects most of them too, but only once it has applied the entries that fill its
    /// memory. It also accepts metadata, so that a full disk does not prevent alarms.
    pub(super) fn lacks_memory_for(&self, growth: u64) -> bool {
        let capacity = self.memory.capacity();
        let used = self.memory.data_bytes();
        let is_too_large = capacity.deletion_bytes_max(used) / 2 < growth;
        if growth == 0 || !(self.memory.is_full() || is_too_large) {
            return false;
        }
        // Writes continue while a quorum has space. A member that has not announced any limit may.
        let needed = self.store.memory_bytes().saturating_add(growth);
        let me = self.registry.me().id;
        let mut voters = self.registry.memory_reports();
        voters.retain(|(member, _)| !member.is_learner);
        let count = voters.len();
        voters.retain(|(member, report)| {
            let is_larger = capacity.bytes.max(needed) < report.capacity().bytes;
            member.id != me && is_larger && !report.is_blocked
        });
        2 * voters.len() <= count || voters.iter().all(|(member, _)| member.is_witness)
    }

    /// What this member announces about its memory.
    pub(crate) fn memory_report(&self) -> MemoryReport {
        let capacity = self.memory.capacity();
        let is_limited = self.memory.is_limited();
        let is_asked = self.registry.memory_reports().iter().any(|(_, it)| it.is_blocked);
        let answers = is_asked && self.readiness.has_state();
        let is_blocked = self.readiness.is_out_of_memory();
        let wants_turn = self.signals.wants_turn.load(Ordering::Relaxed);
        MemoryReport {
            capacity_bytes: is_limited.then_some(capacity.bytes),
            reserve_bytes: if is_limited { capacity.reserve_bytes } else { 0 },
            is_full: self.memory.is_full(),
            is_blocked,
            data_bytes: answers.then(|| self.store.memory_bytes()),
            disk_bytes: answers
                .then(|| self.store.size_bytes() + self.store.unflushed_bytes() as u64),
            is_replacing: is_blocked && (wants_turn || self.store.applied().0 == 0),
            is_exhausted: self.signals.is_exhausted.load(Ordering::Relaxed),
        }
    }
}
