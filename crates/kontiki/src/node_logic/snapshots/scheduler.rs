//! Decides when to create snapshots, and which one to send to a follower.
//!
//! An in-memory state machine is snapshotted after a configured number of log bytes, because only
//! entries that a snapshot covers can be purged. A persistent state machine does not need snapshots
//! to recover. It is snapshotted when a follower needs purged entries. At most one snapshot is
//! written at a time, and the latest one serves all requests.
//!
//! The threshold grows with the size of the state, if the state machine reports it. A state that
//! cannot be encoded would let the log grow forever, so the log then counts as full at a multiple of
//! the threshold.

use std::{io, sync::Arc, time::Duration};

use kontiki_raft::{EntryId, Index, NodeId, Session, SnapshotMeta, Timestamp};

use super::refresh::Refresh;
use crate::SnapshotError;

/// An instruction from the scheduler:
///
/// - `Take`: capture the state, write it to a file, and report the result with
///   [`SnapshotScheduler::on_written`].
/// - `Send`: send the snapshot that ends at `last`.
/// - `NotSent`: report that no snapshot is available for the follower.
/// - `Answer`: complete a manual snapshot request.
#[derive(Debug)]
pub(crate) enum SnapshotOrder<R> {
    Take,
    Send { to: NodeId, session: Session, last: EntryId },
    NotSent { to: NodeId, session: Session },
    Answer { reply: R, result: Result<SnapshotMeta, SnapshotError> },
}

/// A follower that is waiting for a snapshot to be created.
#[derive(Clone, Copy, Debug)]
struct Wanted {
    to: NodeId,
    session: Session,
    at_least: Index,
}

/// Schedules snapshot creation and selects the snapshots to send.
#[derive(Debug)]
pub(crate) struct SnapshotScheduler<R> {
    /// Whether snapshot storage is available.
    can_save: bool,
    /// The applied bytes that trigger a snapshot. `None` for a persistent state machine.
    after_bytes: Option<u64>,
    newest: Option<SnapshotMeta>,
    is_writing: bool,
    /// The log bytes applied since the last snapshot was started.
    applied_bytes: u64,
    /// The value of `applied_bytes` when the current snapshot was started.
    writing_bytes: u64,
    /// The log bytes that failed snapshots would have covered, if the state was the cause.
    uncovered_bytes: u64,
    /// The size that the state machine expects of a snapshot.
    state_bytes: u64,
    applied_index: Index,
    /// The earliest time for an automatic snapshot after a failure.
    not_before: Timestamp,
    /// Whether the latest attempt failed because the snapshot did not fit on the disk.
    lacks_space: bool,
    /// The snapshot beside which that attempt did not fit.
    in_the_way: Option<Index>,
    wanted: Vec<Wanted>,
    refresh: Refresh,
    /// Pending manual requests, each with the index that its snapshot must cover.
    requests: Vec<(Index, R)>,
    orders: Vec<SnapshotOrder<R>>,
    /// The latest snapshot received from a leader. It becomes usable once the state machine has
    /// reached its last entry.
    received: Option<SnapshotMeta>,
    /// The received snapshots that the durable log or the state machine has not reached.
    unsettled: Vec<Index>,
}

/// The backoff before a failed snapshot is retried automatically. The likely cause is a full disk,
/// and each attempt writes a lot of data.
const RETRY: Duration = Duration::from_secs(30);

/// The delay after a failure if a shared log waits for the snapshot to free space.
const COVER_RETRY: Duration = Duration::from_secs(5);

/// How many times the threshold the log may grow while the state cannot be encoded.
const UNCOVERED_THRESHOLDS_MAX: u64 = 4;

impl<R> SnapshotScheduler<R> {
    /// Creates a scheduler. `newest` is the latest durable snapshot, and `applied_index` is the
    /// state machine's position. The other arguments set the fields of the same name.
    pub(crate) fn new(
        can_save: bool,
        after_bytes: Option<u64>,
        newest: Option<SnapshotMeta>,
        applied_index: Index,
    ) -> Self {
        Self {
            can_save,
            after_bytes,
            newest,
            is_writing: false,
            applied_bytes: 0,
            writing_bytes: 0,
            uncovered_bytes: 0,
            state_bytes: 0,
            applied_index,
            not_before: Timestamp(0),
            lacks_space: false,
            in_the_way: None,
            wanted: Vec::new(),
            refresh: Refresh::default(),
            requests: Vec::new(),
            orders: Vec::new(),
            received: None,
            unsettled: Vec::new(),
        }
    }

    /// Returns the orders issued since the last call.
    pub(crate) fn take_orders(&mut self) -> Vec<SnapshotOrder<R>> {
        std::mem::take(&mut self.orders)
    }

    /// Returns the last index that a durable snapshot covers.
    pub(crate) fn durable_index(&self) -> Index {
        self.newest.as_ref().map_or(Index::ZERO, |meta| meta.last.index)
    }

    /// Stops using the snapshots up to `upto`, whose files are gone. The next request creates one.
    pub(crate) fn forget(&mut self, upto: Index) {
        self.newest.take_if(|meta| meta.last.index <= upto);
    }

    /// Records applied entries, and starts a snapshot if one is due.
    pub(crate) fn on_applied(&mut self, now: Timestamp, upto: Index, bytes: u64) {
        self.applied_index = self.applied_index.max(upto);
        self.applied_bytes += bytes;
        // Only commands can repair a state that cannot be encoded, so time is no reason to wait.
        if self.is_due() && (self.not_before <= now || 0 < self.uncovered_bytes) {
            self.take();
        }
    }

    /// Records the size that the state machine expects of a snapshot.
    pub(crate) const fn on_size(&mut self, bytes: u64) {
        self.state_bytes = bytes;
    }

    /// Whether the log must stop growing, because the state has long been impossible to encode.
    pub(crate) fn is_log_full(&self) -> bool {
        let limit = self.threshold().map(|it| it.max(1).saturating_mul(UNCOVERED_THRESHOLDS_MAX));
        limit.is_some_and(|limit| limit <= self.uncovered_bytes)
    }

    /// Returns when to retry a snapshot that writes are waiting for. No entries trigger it then.
    pub(crate) fn retry_at(&self) -> Option<Timestamp> {
        (self.is_log_full() && !self.is_writing).then_some(self.not_before)
    }

    pub(crate) fn maybe_retry(&mut self, now: Timestamp) {
        if self.retry_at().is_some_and(|at| at <= now) {
            self.take();
        }
    }

    fn threshold(&self) -> Option<u64> {
        self.after_bytes.map(|after| after.max(self.state_bytes))
    }

    fn is_due(&self) -> bool {
        self.threshold().is_some_and(|threshold| threshold <= self.applied_bytes)
    }

    /// Records that the state machine has restored a received snapshot.
    pub(crate) fn on_restored(&mut self, meta: &SnapshotMeta) {
        self.applied_index = self.applied_index.max(meta.last.index);
        self.applied_bytes = 0;
        self.lacks_space = false;
        self.on_newer(meta);
    }

    fn keep(&mut self, meta: SnapshotMeta) {
        if self.durable_index() < meta.last.index {
            self.newest = Some(meta);
            self.refresh.on_replaced();
        }
    }

    /// A snapshot was received. Its file must not be removed before it is installed.
    pub(crate) fn on_received(&mut self, meta: &SnapshotMeta) {
        self.unsettled.push(meta.last.index);
        let is_newer = |other: &SnapshotMeta| other.last.index < meta.last.index;
        if self.received.as_ref().is_none_or(is_newer) {
            self.received = Some(meta.clone());
        }
    }

    /// Whether the installation of a received snapshot is incomplete.
    pub(crate) fn has_unsettled(&self) -> bool {
        !self.unsettled.is_empty()
    }

    /// Returns the index up to which received snapshots may displace older ones, given that the log
    /// is durable up to `durable`.
    ///
    /// A slow state machine can have several snapshots in its queue. The next one displaces older
    /// files, which frees space for its restore. The later ones must not displace it.
    pub(crate) fn settle(&mut self, durable: Index) -> Index {
        let applied = self.applied_index;
        self.unsettled.retain(|&last| durable.min(applied) < last);
        self.unsettled.iter().copied().filter(|&last| applied < last).fold(durable, Index::min)
    }

    /// Adopts the received snapshot if the state machine has reached its last entry by applying the
    /// log.
    pub(crate) fn take_received(&mut self) {
        let applied_index = self.applied_index;
        if let Some(meta) = self.received.take_if(|meta| meta.last.index <= applied_index) {
            self.keep(meta);
        }
    }

    /// Records that `follower` could not write the snapshot.
    pub(crate) fn on_refused(&mut self, follower: NodeId) {
        self.refresh.on_refused(follower);
    }

    /// Records that `follower` has stored the snapshot that ends at `last`.
    pub(crate) fn on_delivered(&mut self, now: Timestamp, follower: NodeId, last: Index) {
        if last == self.durable_index() {
            self.refresh.on_delivered(now, follower);
        }
    }

    /// Raises `at_least` above the newest snapshot if that has not helped `follower`. If the next one
    /// fails, the newest is sent again.
    pub(crate) fn avoid_tried(
        &mut self,
        now: Timestamp,
        follower: NodeId,
        at_least: Index,
    ) -> Index {
        let newest = self.durable_index();
        let is_replaceable = (at_least..self.applied_index).contains(&newest);
        if is_replaceable && self.refresh.try_start(now, follower) {
            newest.next()
        } else {
            at_least
        }
    }

    /// Handles a follower's need for a snapshot that covers `at_least`.
    pub(crate) fn send(&mut self, to: NodeId, session: Session, at_least: Index) {
        self.take_received();
        match &self.newest {
            Some(meta) if at_least <= meta.last.index => {
                self.orders.push(SnapshotOrder::Send { to, session, last: meta.last });
            }
            _ if self.can_save && at_least <= self.applied_index => {
                self.wanted.push(Wanted { to, session, at_least });
                self.take();
            }
            _ => self.orders.push(SnapshotOrder::NotSent { to, session }),
        }
    }

    /// Leaves a follower's need for a snapshot unmet.
    pub(crate) fn refuse(&mut self, to: NodeId, session: Session) {
        self.orders.push(SnapshotOrder::NotSent { to, session });
    }

    /// Cancels a follower's request. Returns `true` if its transfer had not started yet.
    pub(crate) fn cancel(&mut self, to: NodeId, session: Session) -> bool {
        let before = self.wanted.len();
        self.wanted.retain(|wanted| (wanted.to, wanted.session) != (to, session));
        self.wanted.len() < before
    }

    /// Handles a manual request for a snapshot of the applied state.
    pub(crate) fn request(&mut self, reply: R) {
        self.take_received();
        match &self.newest {
            Some(meta) if self.applied_index <= meta.last.index => {
                let result = Ok(meta.clone());
                self.orders.push(SnapshotOrder::Answer { reply, result });
            }
            _ if self.can_save && self.applied_index == Index::ZERO => {
                // An attempt would fail, and its backoff would delay automatic snapshots.
                let result = Err(SnapshotError::Empty);
                self.orders.push(SnapshotOrder::Answer { reply, result });
            }
            _ if self.can_save => {
                self.requests.push((self.applied_index, reply));
                self.take();
            }
            _ => {
                let result = Err(SnapshotError::Unsupported);
                self.orders.push(SnapshotOrder::Answer { reply, result });
            }
        }
    }

    /// The log needs a snapshot that reaches `upto`, or as far as possible.
    pub(crate) fn cover(&mut self, now: Timestamp, upto: Index) {
        self.take_received();
        let may_retry = self.not_before + COVER_RETRY <= now + RETRY;
        if self.durable_index() < upto.min(self.applied_index) && may_retry {
            self.take();
        }
    }

    /// Whether no snapshot reaches `upto` because the latest attempt did not fit on the disk.
    pub(crate) fn lacks_space_for(&self, upto: Index) -> bool {
        self.lacks_space && self.durable_index() < upto.min(self.applied_index)
    }

    /// Whether the next snapshot needs the space of the newest one.
    pub(crate) fn is_newest_in_the_way(&self) -> bool {
        self.in_the_way == Some(self.durable_index())
    }

    /// Records that a persistent state machine has flushed, so that purges need no snapshot.
    pub(crate) const fn on_flushed(&mut self) {
        self.lacks_space &= self.is_in_memory();
    }

    /// Whether only snapshots make the state durable.
    pub(crate) const fn is_in_memory(&self) -> bool {
        self.after_bytes.is_some()
    }

    /// Handles the result of writing a snapshot.
    pub(crate) fn on_written(&mut self, now: Timestamp, result: Result<SnapshotMeta, io::Error>) {
        self.is_writing = false;
        self.refresh.on_written(now);
        self.lacks_space = result.as_ref().is_err_and(crate::machine::snapshots::is_no_space);
        self.in_the_way = self.lacks_space.then(|| self.durable_index());
        match result {
            Ok(meta) => {
                self.on_newer(&meta);
                // The entries applied in the meantime may have reached the threshold. Check now,
                // because no further entries may arrive to trigger the check.
                if self.is_due() || !self.wanted.is_empty() || !self.requests.is_empty() {
                    self.take();
                }
            }
            Err(error) => {
                self.not_before = now + RETRY;
                if error.kind() == io::ErrorKind::InvalidData {
                    self.on_unencodable(&error);
                }
                let error = Arc::new(error);
                self.orders.extend(self.wanted.drain(..).map(|wanted| {
                    let Wanted { to, session, .. } = wanted;
                    SnapshotOrder::NotSent { to, session }
                }));
                self.orders.extend(self.requests.drain(..).map(|(_, reply)| {
                    let result = Err(SnapshotError::Failed(Arc::clone(&error)));
                    SnapshotOrder::Answer { reply, result }
                }));
            }
        }
    }

    fn on_unencodable(&mut self, error: &io::Error) {
        self.uncovered_bytes = self.uncovered_bytes.saturating_add(self.writing_bytes);
        if self.is_log_full() {
            tracing::error!(
                %error,
                "rejecting writes: the log cannot be purged without a snapshot; deploy a release \
                 that can encode the state, or restart with a higher `snapshot_after_bytes`",
            );
        }
    }

    /// Records a new snapshot, and serves the followers and manual requests that it satisfies.
    fn on_newer(&mut self, meta: &SnapshotMeta) {
        let last = meta.last;
        self.uncovered_bytes = 0;
        self.keep(meta.clone());
        self.wanted.retain(|&Wanted { to, session, at_least }| {
            let is_enough = at_least <= last.index;
            if is_enough {
                self.orders.push(SnapshotOrder::Send { to, session, last });
            }
            !is_enough
        });
        for (index, reply) in std::mem::take(&mut self.requests) {
            if index <= last.index {
                self.orders.push(SnapshotOrder::Answer { reply, result: Ok(meta.clone()) });
            } else {
                self.requests.push((index, reply));
            }
        }
    }

    fn take(&mut self) {
        if self.can_save && !self.is_writing {
            self.is_writing = true;
            self.writing_bytes = std::mem::take(&mut self.applied_bytes);
            self.orders.push(SnapshotOrder::Take);
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_raft::Membership;
    use tokio::sync::oneshot;

    use super::*;

    fn meta(index: u64) -> SnapshotMeta {
        let membership = Membership::of_voters([(NodeId(1), "n1")]).into();
        SnapshotMeta { last: EntryId::new(index, 1), membership }
    }

    const FOLLOWER: (NodeId, Session) = (NodeId(2), Session(7));

    type Reply = oneshot::Sender<()>;
    type Order = SnapshotOrder<Reply>;
    type Scheduler = SnapshotScheduler<Reply>;

    fn scheduler(after_bytes: Option<u64>) -> Scheduler {
        SnapshotScheduler::new(true, after_bytes, None, Index(0))
    }

    /// Returns only the orders that `f` causes.
    fn orders(scheduler: &mut Scheduler, f: impl FnOnce(&mut Scheduler)) -> Vec<Order> {
        scheduler.take_orders();
        f(scheduler);
        scheduler.take_orders()
    }

    #[test]
    fn an_in_memory_machine_is_snapshotted_by_size_and_one_at_a_time() {
        let mut scheduler = scheduler(Some(100));
        let now = Timestamp(0);
        assert!(orders(&mut scheduler, |it| it.on_applied(now, Index(1), 99)).is_empty());
        let due = orders(&mut scheduler, |it| it.on_applied(now, Index(2), 1));
        assert!(matches!(due[..], [Order::Take]), "{due:?}");
        assert!(orders(&mut scheduler, |it| it.on_applied(now, Index(3), 500)).is_empty());
        // The entries applied during the write trigger another snapshot, even if no more follow.
        let due = orders(&mut scheduler, |it| it.on_written(now, Ok(meta(2))));
        assert!(matches!(due[..], [Order::Take]), "{due:?}");
        assert_eq!(scheduler.durable_index(), Index(2));
        assert!(orders(&mut scheduler, |it| it.on_written(now, Ok(meta(3)))).is_empty());
    }

    #[test]
    fn a_persistent_machine_is_snapshotted_when_a_follower_needs_it() {
        let mut scheduler = scheduler(None);
        let now = Timestamp(0);
        assert!(orders(&mut scheduler, |it| it.on_applied(now, Index(9), 1 << 40)).is_empty());
        let (to, session) = FOLLOWER;
        let sent = orders(&mut scheduler, |it| it.send(to, session, Index(5)));
        assert!(matches!(sent[..], [Order::Take]), "{sent:?}");
        let sent = orders(&mut scheduler, |it| it.send(NodeId(3), session, Index(9)));
        assert!(sent.is_empty(), "one snapshot serves both requests");
        let sent = orders(&mut scheduler, |it| it.on_written(now, Ok(meta(9))));
        assert!(matches!(sent[..], [Order::Send { .. }, Order::Send { .. }]), "{sent:?}");
        let sent = orders(&mut scheduler, |it| it.send(to, session, Index(9)));
        assert!(matches!(sent[..], [Order::Send { last, .. }] if last.index == Index(9)));
    }

    #[test]
    fn an_outdated_snapshot_triggers_another() {
        let mut scheduler = scheduler(None);
        let now = Timestamp(0);
        scheduler.on_applied(now, Index(5), 0);
        let (reply, mut answer) = oneshot::channel();
        assert!(matches!(orders(&mut scheduler, |it| it.request(reply))[..], [Order::Take]));
        scheduler.on_applied(now, Index(8), 0);
        let (to, session) = FOLLOWER;
        assert!(orders(&mut scheduler, |it| it.send(to, session, Index(8))).is_empty());
        let next = orders(&mut scheduler, |it| it.on_written(now, Ok(meta(5))));
        assert!(matches!(next[..], [Order::Answer { .. }, Order::Take]), "{next:?}");
        assert!(answer.try_recv().is_err(), "the driver sends the reply");
        let sent = orders(&mut scheduler, |it| it.on_written(now, Ok(meta(8))));
        assert!(matches!(sent[..], [Order::Send { .. }]), "{sent:?}");
    }

    #[test]
    fn a_snapshot_that_has_not_helped_is_replaced_at_intervals() {
        let at = |seconds| Timestamp(0) + Duration::from_secs(seconds);
        let mut scheduler = Scheduler::new(true, None, Some(meta(5)), Index(5));
        let (to, _) = FOLLOWER;
        let needed = |it: &mut Scheduler, seconds| it.avoid_tried(at(seconds), to, Index(3)).get();
        scheduler.on_refused(NodeId(3));
        scheduler.on_applied(at(0), Index(7), 0);
        assert_eq!(needed(&mut scheduler, 0), 3, "an interrupted transfer resumes");
        scheduler.on_refused(to);
        assert_eq!(needed(&mut scheduler, 0), 6);
        scheduler.on_written(at(4), Err(io::ErrorKind::StorageFull.into()));
        assert_eq!(needed(&mut scheduler, 43), 3, "the stored one is better than none");
        assert_eq!(needed(&mut scheduler, 44), 6);
        scheduler.on_written(at(44), Ok(meta(7)));

        scheduler.on_delivered(at(100), to, Index(7));
        assert_eq!(needed(&mut scheduler, 200), 3, "the state has not changed");
        scheduler.on_applied(at(200), Index(9), 0);
        assert_eq!(needed(&mut scheduler, 200), 8);
        scheduler.on_written(at(200), Ok(meta(8)));
        scheduler.on_delivered(at(300), to, Index(8));
        assert_eq!(needed(&mut scheduler, 301), 3, "the request may predate the delivery");
    }

    #[test]
    fn a_failure_is_reported_to_all_waiters_and_retried_after_a_backoff() {
        let mut scheduler = scheduler(Some(100));
        let now = Timestamp(0);
        scheduler.on_applied(now, Index(5), 0);
        let (to, session) = FOLLOWER;
        assert!(matches!(
            orders(&mut scheduler, |it| it.send(to, session, Index(5)))[..],
            [Order::Take]
        ));
        let (reply, _answer) = oneshot::channel();
        assert!(orders(&mut scheduler, |it| it.request(reply)).is_empty());
        let issued = orders(&mut scheduler, |it| it.on_written(now, Err(io::Error::other("full"))));
        assert!(matches!(issued[..], [Order::NotSent { .. }, Order::Answer { .. }]), "{issued:?}");
        assert!(orders(&mut scheduler, |it| it.on_applied(now, Index(6), 500)).is_empty());
        let later = now + RETRY;
        assert!(matches!(
            orders(&mut scheduler, |it| it.on_applied(later, Index(7), 0))[..],
            [Order::Take]
        ));
    }

    #[test]
    fn the_threshold_grows_and_shrinks_with_the_state() {
        let (mut scheduler, now) = (scheduler(Some(100)), Timestamp(0));
        for (index, state_bytes, threshold) in [(1, 1_000, 1_000), (3, 10, 100)] {
            scheduler.on_size(state_bytes);
            let early =
                orders(&mut scheduler, |it| it.on_applied(now, Index(index), threshold - 1));
            assert!(early.is_empty(), "{early:?}");
            let due = orders(&mut scheduler, |it| it.on_applied(now, Index(index + 1), 1));
            assert!(matches!(due[..], [Order::Take]), "{due:?}");
            scheduler.on_written(now, Ok(meta(index + 1)));
        }
    }

    #[test]
    fn the_log_is_full_while_the_state_stays_impossible_to_encode() {
        let (mut scheduler, now) = (scheduler(Some(100)), Timestamp(0));
        scheduler.on_applied(now, Index(1), 1_000);
        scheduler.on_written(now, Err(io::ErrorKind::StorageFull.into()));
        for index in 2..2 + UNCOVERED_THRESHOLDS_MAX {
            assert!(!scheduler.is_log_full());
            let due = orders(&mut scheduler, |it| it.on_applied(now + RETRY, Index(index), 100));
            assert!(matches!(due[..], [Order::Take]), "{due:?}");
            scheduler.on_written(now + RETRY, Err(io::ErrorKind::InvalidData.into()));
        }
        assert!(scheduler.is_log_full());
        assert!(orders(&mut scheduler, |it| it.maybe_retry(now + RETRY)).is_empty());
        let retry_at = scheduler.retry_at().unwrap();
        assert!(matches!(orders(&mut scheduler, |it| it.maybe_retry(retry_at))[..], [Order::Take]));
        scheduler.on_restored(&meta(9));
        assert!(!scheduler.is_log_full());
    }

    #[test]
    fn a_cancelled_request_sends_no_snapshot() {
        let mut scheduler = scheduler(None);
        let now = Timestamp(0);
        scheduler.on_applied(now, Index(5), 0);
        let (to, session) = FOLLOWER;
        scheduler.send(to, session, Index(5));
        assert!(scheduler.cancel(to, session));
        assert!(orders(&mut scheduler, |it| it.on_written(now, Ok(meta(5)))).is_empty());
        assert!(!scheduler.cancel(to, session));
    }

    #[test]
    fn received_snapshots_settle_up_to_the_next_one_to_restore() {
        let mut scheduler = scheduler(None);
        for last in [10, 20, 30] {
            scheduler.on_received(&meta(last));
        }
        assert_eq!(scheduler.settle(Index(5)), Index(5));
        assert_eq!(scheduler.settle(Index(35)), Index(10));
        scheduler.on_restored(&meta(10));
        assert_eq!(scheduler.settle(Index(35)), Index(20));
        assert!(scheduler.has_unsettled());
        scheduler.on_restored(&meta(30));
        assert_eq!(scheduler.settle(Index(35)), Index(35));
        assert!(!scheduler.has_unsettled());
    }

    #[test]
    fn requests_fail_without_snapshot_storage() {
        let mut scheduler = SnapshotScheduler::new(false, Some(1), None, Index(9));
        assert!(orders(&mut scheduler, |it| it.on_applied(Timestamp(0), Index(10), 99)).is_empty());
        let (to, session) = FOLLOWER;
        let issued = orders(&mut scheduler, |it| it.send(to, session, Index(1)));
        assert!(matches!(issued[..], [Order::NotSent { .. }]), "{issued:?}");
        let (reply, _answer) = oneshot::channel();
        let issued = orders(&mut scheduler, |it| it.request(reply));
        assert!(matches!(
            issued[..],
            [Order::Answer { result: Err(SnapshotError::Unsupported), .. }]
        ));
    }
}
