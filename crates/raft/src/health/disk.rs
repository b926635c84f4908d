//! The disk that holds the log: its free space, and how long its syncs take.
//!
//! A full disk does not stop the node, which still serves reads and votes. Its writes wait for space,
//! and that time does not count as a stall.

use std::time::Duration;

use crate::Timestamp;

/// The state of the disk that holds the log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Disk {
    is_full: bool,
    /// The limit on uncommitted commands that the remaining space imposes.
    window_bytes: Option<usize>,
    /// When space last became available.
    space_since: Timestamp,
    /// When the disk last completed a write or a probe.
    synced_at: Timestamp,
    /// How long the last two of them took.
    sync_times: [Duration; 2],
    probe: Probe,
}

/// The state of the probe of an idle disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Probe {
    #[default]
    Idle,
    Due,
    InFlight {
        since: Timestamp,
    },
}

/// Space.
impl Disk {
    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(crate) fn set_full(&mut self, is_full: bool, now: Timestamp) {
        if self.is_full && !is_full {
            self.space_since = now;
        }
        self.is_full = is_full;
    }

    pub(crate) fn window_bytes(&self) -> Option<usize> {
        self.window_bytes
    }

    pub(crate) fn set_window(&mut self, bytes: Option<usize>) {
        self.window_bytes = bytes;
    }

    /// Returns whether a command of `bytes` must wait for the `uncommitted` ones. A full disk admits
    /// only commands that free space, and the uncommitted ones may be waiting for those.
    pub(crate) fn exceeds_window(&self, uncommitted: usize, bytes: usize) -> bool {
        self.window_bytes.is_some_and(|window| window < uncommitted + bytes && 0 < uncommitted)
            && !self.is_full
    }
}

/// Syncs.
impl Disk {
    /// Returns since when a write that started at `since` has been waiting for the disk, unless it is
    /// waiting for space.
    pub(crate) fn waiting_since(&self, since: Timestamp) -> Option<Timestamp> {
        (!self.is_full).then(|| since.max(self.space_since))
    }

    /// Records that a write or a probe has completed, and when it started if that is known.
    pub(crate) fn on_synced(&mut self, since: Option<Timestamp>, now: Timestamp) {
        if let Some(since) = since {
            self.sync_times = [self.sync_times[1], now - since.max(self.space_since)];
        }
        self.synced_at = now;
    }

    /// Returns when the disk last completed a write or a probe.
    pub(crate) fn synced_at(&self) -> Timestamp {
        self.synced_at
    }

    /// Returns whether the last write or probe took at least `time`, and the one before did not.
    pub(crate) fn has_slowed_to(&self, time: Duration) -> bool {
        let [earlier, later] = self.sync_times;
        earlier < time && time <= later
    }

    /// Requests a probe if the disk has done nothing for `idle_time`.
    pub(crate) fn probe_if_idle(&mut self, idle_time: Duration, now: Timestamp) {
        if self.probe == Probe::Idle && self.synced_at + idle_time <= now {
            self.probe = Probe::Due;
        }
    }

    /// Starts the requested probe, and returns whether there was one.
    pub(crate) fn take_probe(&mut self, now: Timestamp) -> bool {
        let is_due = self.probe == Probe::Due;
        if is_due {
            self.probe = Probe::InFlight { since: now };
        }
        is_due
    }

    /// Ends the probe, and returns when it started.
    pub(crate) fn end_probe(&mut self) -> Option<Timestamp> {
        let since = self.probe_since();
        self.probe = Probe::Idle;
        since
    }

    fn probe_since(&self) -> Option<Timestamp> {
        match self.probe {
            Probe::InFlight { since } => Some(since),
            Probe::Idle | Probe::Due => None,
        }
    }

    /// Returns how long the oldest write or probe in flight has taken so far.
    pub(crate) fn pending_time(&self, oldest_write: Option<Timestamp>, now: Timestamp) -> Duration {
        let oldest = oldest_write.into_iter().chain(self.probe_since()).min();
        let waiting_since = oldest.and_then(|since| self.waiting_since(since));
        waiting_since.map(|since| now - since).unwrap_or_default()
    }

    /// Like [`pending_time`](Self::pending_time), without the time spent behind writes that have completed.
    pub(crate) fn time_without_progress(
        &self,
        oldest_write: Option<Timestamp>,
        now: Timestamp,
    ) -> Duration {
        self.pending_time(oldest_write, now).min(now - self.synced_at)
    }

    /// Returns how long a sync currently takes. One slow sync counts only while it lasts.
    pub(crate) fn sync_time(&self, oldest_write: Option<Timestamp>, now: Timestamp) -> Duration {
        let [earlier, later] = self.sync_times;
        earlier.min(later).max(self.pending_time(oldest_write, now))
    }
}
