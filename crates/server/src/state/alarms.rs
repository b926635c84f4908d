//! Automatic member alarms, reported as etcd's NOSPACE and CORRUPT. Manual alarms are
//! [restrictions](super::machine::restrictions).
//!
//! An alarm clears automatically when its condition ends. Each member tracks its own alarms and
//! includes them in its [announcement](super::machine::command::announcement). Another member's alarm never
//! causes requests to be rejected: a full member gives up leadership, and a corrupt one
//! resynchronizes. If states diverge and no quorum agrees, all members keep serving.
//!
//! As in etcd, a client whose write is rejected for lack of space finds a NOSPACE alarm. A disarmed
//! NOSPACE alarm returns with the next such write, or after [`MUTED_CHECKS`] if the member is still
//! full.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use crate::{
    proto::etcdserverpb::{AlarmMember, AlarmType},
    state::service::Service,
    status::{Failure, Refusal},
};

/// The interval between updates of this member's alarms.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// For how many checks a disarmed NOSPACE alarm stays cleared.
pub(super) const MUTED_CHECKS: u32 = 10;

/// How long a write waits for either space or an alarm. Another member needs one check to raise its
/// alarm.
const UNEXPLAINED_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The backoff between the attempts of such a write.
const UNEXPLAINED_BACKOFF: Duration = Duration::from_millis(50);

const AT_QUOTA: &str =
    "the data has reached --quota-backend-bytes; delete keys and compact, or raise it";

/// The alarms of one member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Alarms {
    /// A disk or the memory is full, or the quota is reached.
    pub(crate) no_space: bool,
    /// The store was corrupt and is still being repaired.
    pub(crate) corrupt: bool,
    /// The store diverges from its peers, and no quorum agrees. Reported as CORRUPT.
    pub(crate) conflict: bool,
}

impl Alarms {
    /// Decodes `AlarmType` values, ignoring unknown ones from later versions.
    pub(crate) fn from_numbers(numbers: &[i32]) -> Self {
        let has = |kind: AlarmType| numbers.contains(&i32::from(kind));
        let (no_space, corrupt) = (has(AlarmType::Nospace), has(AlarmType::Corrupt));
        Self { no_space, corrupt, conflict: false }
    }

    pub(crate) fn numbers(self) -> Vec<i32> {
        self.kinds().map(i32::from).collect()
    }

    pub(crate) fn kinds(self) -> impl Iterator<Item = AlarmType> {
        let Self { no_space, corrupt, conflict } = self;
        [(no_space, AlarmType::Nospace), (corrupt || conflict, AlarmType::Corrupt)]
            .into_iter()
            .filter_map(|(is_raised, kind)| is_raised.then_some(kind))
    }

    /// Returns a copy with the alarm `kind` cleared.
    pub(crate) fn without(self, kind: i32) -> Self {
        let mut numbers = self.numbers();
        numbers.retain(|number| *number != kind);
        Self::from_numbers(&numbers)
    }
}

impl Service {
    /// Whether the store has reached `--quota-backend-bytes`.
    pub(crate) fn is_over_quota(&self) -> bool {
        let quota = self.settings.limits.quota_bytes;
        quota.is_some_and(|quota| quota <= self.store.quota_usage_bytes())
    }

    /// Whether the quota rejects writes. It does until the store is somewhat smaller again.
    pub(crate) fn is_at_quota(&self) -> bool {
        self.reserve.is_at_quota(&self.store)
    }

    /// Explains why this member lacks space.
    pub(crate) fn space_shortage(&self) -> &'static str {
        if self.is_at_quota() {
            AT_QUOTA
        } else if self.memory.is_full() || self.readiness.is_out_of_memory() {
            "the memory is full; delete keys and compact, or raise --memory-limit-bytes"
        } else {
            "a disk is full; delete keys and compact, or free disk space"
        }
    }

    /// Whether a disk or the quota makes this member reject writes. Raft does not tell them from a lack
    /// of memory.
    pub(crate) fn is_disk_full(&self, status: &kontiki::Status) -> bool {
        let lacks_memory = self.memory.is_full() || self.readiness.is_out_of_memory();
        status.is_storage_full
            && (!lacks_memory || self.store.is_full() || self.reserve.is_reached(&self.store))
    }

    /// Raises the NOSPACE alarm, and returns the error for a write that exceeds the quota.
    pub(crate) async fn reject_for_quota(&self) -> Failure {
        self.sync_alarms().await; // a disarm through another member would clear it afterwards
        // The writes in flight count too, so the store may still be below the quota.
        self.raise_no_space(AT_QUOTA).await;
        Refusal::NoSpace.into()
    }

    /// Decides whether to retry a write that was first rejected for lack of space at `since`.
    ///
    /// The leader learns about free space with a delay, and so do the alarms. Unless an alarm explains
    /// the rejection, either one is about to be raised or the space is available again.
    pub(crate) async fn should_retry_without_space(&self, since: Duration) -> bool {
        let has_alarm = || self.alarms().iter().any(|alarm| alarm.alarm() == AlarmType::Nospace);
        if has_alarm() {
            self.sync_alarms().await; // another member may just have disarmed it
            if has_alarm() {
                return false;
            }
        }
        if self.is_out_of_space().await {
            self.raise_no_space(self.space_shortage()).await;
            return false;
        }
        self.env.sleep(UNEXPLAINED_BACKOFF).await;
        self.env.now() < since + UNEXPLAINED_TIMEOUT
    }

    /// Waits briefly until Raft has noticed any space that was just freed. Otherwise, the next check
    /// could raise an alarm after the operator has disarmed the existing ones.
    pub(crate) async fn wait_for_freed_space(&self) {
        let noticed = async {
            while self.raft.status().await.is_ok_and(|status| status.is_storage_full)
                && !self.is_out_of_space().await
            {
                self.env.sleep(UNEXPLAINED_BACKOFF).await;
            }
        };
        self.env.timeout(UNEXPLAINED_TIMEOUT, noticed).await;
    }

    /// Measures the free space, and returns whether this member must reject writes.
    async fn is_out_of_space(&self) -> bool {
        let (reserve, store) = (Arc::clone(&self.reserve), Arc::clone(&self.store));
        let sample = self.env.run_blocking(move || reserve.sample(&store));
        let is_sampled = self.env.timeout(UNEXPLAINED_TIMEOUT, sample).await.is_some();
        self.store.is_full()
            || self.memory.is_full()
            || self.readiness.is_out_of_memory()
            || (is_sampled && self.reserve.is_reached(&self.store))
    }

    /// Waits until this member has applied all committed changes of alarms. Without a quorum, it gives
    /// up after an election timeout, because the local alarms may explain the outage.
    pub(crate) async fn sync_alarms(&self) {
        let timeout = self.settings.timing.election_timeout;
        self.env.timeout(timeout, self.raft.read_barrier()).await;
    }

    /// Raises this member's NOSPACE alarm, and waits briefly until the announcement is committed.
    async fn raise_no_space(&self, cause: &str) {
        let is_news = self.registry.change_own_alarms(|alarms| {
            self.signals.muted_checks.store(0, Ordering::Relaxed);
            alarms.no_space = true;
        });
        if is_news {
            tracing::warn!(cause, "rejected a write for lack of space; raising the NOSPACE alarm");
            // The background task retries if this request is canceled.
            self.signals.announce.notify_one();
        }
        let raise = async {
            let announcer = self.announcer().await;
            // The periodic check may have raised the alarm without announcing it yet. A proposal
            // can also fail, because a full leader transfers its leadership.
            while !self.registry.announced_alarms().no_space
                && announcer.announce(false).await.is_err()
            {
                self.env.sleep(UNEXPLAINED_BACKOFF).await;
            }
        };
        self.env.timeout(self.settings.timing.election_timeout, raise).await;
    }
}

/// Formats an alarm as in `Maintenance.Status` and `alarm list`.
pub(crate) fn text(alarm: &AlarmMember) -> String {
    format!("memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().as_str_name())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_alarm_types_are_ignored() {
        let both = Alarms { no_space: true, corrupt: true, conflict: false };
        assert_eq!(both.numbers(), [1, 2]);
        assert_eq!(Alarms::from_numbers(&[2, 7, 0, 1]), both);
        assert_eq!(both.without(1), Alarms { no_space: false, ..both });
        let conflict = Alarms { conflict: true, ..Alarms::default() };
        assert_eq!(conflict.numbers(), [2]);
    }

    #[test]
    fn an_alarm_is_formatted_as_in_etcd() {
        let member_id = 8_630_161_756_594_109_333;
        let alarm = AlarmMember { member_id, alarm: AlarmType::Corrupt.into() };
        assert_eq!(text(&alarm), "memberID:8630161756594109333 alarm:CORRUPT ");
    }
}
