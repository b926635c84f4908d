//! The limits of the session table, and evictions that the leader writes to the log.
//!
//! The size of a response is not in the log, so it can differ between releases of an application.
//! The table therefore never evicts by size. The leader closes the least recently used sessions with
//! ordinary entries instead.
//!
//! Logs of releases up to 0.1.5 may rely on *unlogged* evictions, so every table starts in that mode.
//! An entry that opens a session ends it, with a marker in the top byte of the encoded size limit.

use kontiki_raft::Bytes;

use super::{SessionCommand, SessionLimits, SessionTable, answer_cost, count, put_u64, take_u64};

const OPEN_WITH: u8 = 4;

const LOGGED: u64 = 0x81 << 56;
const BYTES_MASK: u64 = (1 << 56) - 1;

/// The maximum number of evictions that are proposed at once.
const EVICTIONS_MAX: usize = 1024;

/// Determines when sessions are evicted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionPolicy {
    pub(crate) limits: SessionLimits,
    pub(crate) logs_evictions: bool,
}

impl SessionPolicy {
    /// Creates a policy with logged evictions.
    #[must_use]
    pub fn new(limits: SessionLimits) -> Self {
        Self { limits, logs_evictions: true }
    }

    pub(super) fn unlogged(limits: SessionLimits) -> Self {
        Self { limits, logs_evictions: false }
    }

    /// Encodes the command that opens a session with this policy. The default keeps the table's
    /// policy.
    #[must_use]
    pub fn encode_open(&self) -> Bytes {
        if *self == Self::default() {
            return SessionCommand::Open.encode();
        }
        let mut bytes = vec![OPEN_WITH];
        self.put(&mut bytes);
        bytes.into()
    }

    #[inline]
    pub(crate) fn decode_open(content: &Bytes) -> Option<Self> {
        let (&OPEN_WITH, mut rest) = content.split_first()? else { return None };
        let policy = Self::take(&mut rest)?;
        rest.is_empty().then_some(policy)
    }

    pub(super) fn put(&self, bytes: &mut Vec<u8>) {
        let bytes_max = count(self.limits.answer_bytes_max);
        put_u64(bytes, count(self.limits.session_count_max));
        put_u64(
            bytes,
            if self.logs_evictions { LOGGED | bytes_max.min(BYTES_MASK) } else { bytes_max },
        );
    }

    pub(super) fn take(rest: &mut &[u8]) -> Option<Self> {
        // Saturating is safe: a table cannot outgrow the address space.
        let size = |number| usize::try_from(number).unwrap_or(usize::MAX);
        let (session_count_max, bytes_max) = (size(take_u64(rest)?), take_u64(rest)?);
        let logs_evictions = bytes_max & !BYTES_MASK == LOGGED;
        let answer_bytes_max =
            size(if logs_evictions { bytes_max & BYTES_MASK } else { bytes_max });
        Some(Self { limits: SessionLimits { session_count_max, answer_bytes_max }, logs_evictions })
    }
}

impl SessionTable {
    /// Returns the session entries that the leader must propose: evictions, or the switch to logged
    /// evictions.
    #[doc(hidden)] // public for the simulator
    #[must_use]
    pub fn maintenance(&self) -> Vec<Bytes> {
        if !self.policy.logs_evictions {
            let is_due = !self.sessions.is_empty();
            let switch = || SessionPolicy::new(self.policy.limits).encode_open();
            return is_due.then(switch).into_iter().collect();
        }
        let mut excess = self.answer_bytes.saturating_sub(self.policy.limits.answer_bytes_max);
        let mut evictions = Vec::new();
        for &session in self.by_use.values() {
            if excess == 0 || evictions.len() == EVICTIONS_MAX {
                break;
            }
            let answers = self.sessions[&session].answers.iter();
            let bytes: usize = answers.map(|(_, answer)| answer_cost(answer)).sum();
            // Closing a session without responses frees nothing, and may lose a prepared command.
            if 0 < bytes {
                excess = excess.saturating_sub(bytes);
                evictions.push(SessionCommand::Close { session }.encode());
            }
        }
        evictions
    }
}

#[cfg(test)]
mod tests {
    use kontiki_raft::Index;

    use super::*;
    use crate::machine::sessions::{SessionId, SessionStep};

    const LIMITS: SessionLimits = SessionLimits { session_count_max: 9, answer_bytes_max: 300 };

    /// Opens sessions 1 to 4. All but the first cache 132 bytes.
    fn filled(policy: SessionPolicy) -> SessionTable {
        let mut table = SessionTable::new(SessionLimits::default());
        (1..=4).for_each(|at| drop(table.step(Index(at), &policy.encode_open())));
        (2..=4).for_each(|id| table.record(SessionId(id), 1, vec![0; 100].into()));
        table
    }

    #[test]
    fn logged_evictions_close_only_the_oldest_sessions_with_responses() {
        let mut table = filled(SessionPolicy::new(LIMITS));
        assert_eq!(SessionTable::decode(&table.encode(), LIMITS).as_ref(), Some(&table));
        let close = SessionCommand::Close { session: SessionId(2) }.encode();
        assert_eq!((table.session_count(), table.maintenance()), (4, vec![close.clone()]));
        assert_eq!(table.step(Index(5), &close), SessionStep::Closed);
        assert!(table.maintenance().is_empty());
    }

    #[test]
    fn the_switch_to_logged_evictions_keeps_the_limits() {
        let table = filled(SessionPolicy::unlogged(LIMITS));
        assert_eq!(table.session_count(), 2);
        assert_eq!(table.maintenance(), [SessionPolicy::new(LIMITS).encode_open()]);
    }
}
