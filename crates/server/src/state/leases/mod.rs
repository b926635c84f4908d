//! Lease deadlines, on a clock that stops while the cluster cannot process renewals.
//!
//! Renewals go through the log, so every member tracks deadlines and a new leader continues where
//! the previous one stopped. A member starts a lease's time when it applies the renewal, and its
//! clock never runs faster than real time. No deadline is therefore earlier than promised.
//!
//! As in etcd, an election restarts every TTL, because clients may have lost a renewal with the old
//! leader. Unlike in etcd, elections add at most one TTL per renewal, and their grace periods do
//! not postpone that limit.
//!
//! A follower cannot tell an idle log from a leader that sends heartbeats but cannot commit. The
//! leader therefore writes a tick to an idle log, and longer silence counts as an outage.
//!
//! A lagging follower applies old entries even while the cluster cannot commit. Its clock therefore
//! runs only while it keeps passing read barriers.
//!
//! Deadlines are too late on a member that has restarted or was partitioned. That is safe, but
//! the member asks the leader before it reports such a deadline to a client.

pub(crate) mod releases;
pub(crate) mod renewals;

use std::{
    collections::BTreeSet,
    mem,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use kontiki::{EntryId, Index, Role, Status};
use kontiki_store::{LeaseCommand, LeaseExpiry, Store};
use tokio::sync::Notify;

use crate::environment::Env;

/// The shortest interruption that counts as an outage. It must span several samples.
const OUTAGE_MIN: Duration = Duration::from_millis(250);

/// While leases exist, the leader leaves the log idle for at most this long. Followers rely on it,
/// so it must not depend on the leader's configuration.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// A request for the leader's deadline of a lease, or the leader's report.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct LeaseDeadline {
    #[prost(int64, tag = "1")]
    id: i64,
    /// The renewal that the report refers to.
    #[prost(uint64, tag = "2")]
    renewed_at: u64,
    /// `None` in a request.
    #[prost(uint64, optional, tag = "3")]
    remaining_millis: Option<u64>,
    /// The last term whose extension the report includes. Version 0.1.1 sends 0.
    #[prost(uint64, tag = "4")]
    term: u64,
}

impl LeaseDeadline {
    pub(crate) fn request(id: i64) -> Self {
        Self { id, ..Self::default() }
    }
}

/// This member's lease deadlines.
#[derive(Debug)]
pub(crate) struct LeaseClock {
    env: Env,
    /// An interruption longer than this is an outage. The grace period after an outage is twice as
    /// long, which makes up for the time it took to detect.
    outage_after: Duration,
    state: Mutex<State>,
    requested: Notify,
    reported: Notify,
}

#[derive(Debug, Default)]
struct State {
    expiry: LeaseExpiry,
    /// The lease clock at the last sample.
    elapsed: Duration,
    sampled_at: Duration,
    is_running: bool,
    /// An outage has occurred since the last check for expired leases.
    needs_grace: bool,
    /// No new grace period starts before this lease time. Otherwise a series of slow commits could
    /// keep abandoned leases alive forever.
    next_grace: Duration,
    applied: Index,
    /// The term of the last applied entry.
    term: u64,
    /// When an entry was last applied, or there was no lease.
    applied_at: Duration,
    /// When a read barrier last completed, or none was needed.
    current_at: Duration,
    /// When the log was last seen fully applied, or advancing.
    progressed_at: Duration,
    /// Entries after this index were applied promptly. `None` until the member has caught up.
    prompt_after: Option<Index>,
    /// Leases whose deadlines the leader has reported since then.
    confirmed: BTreeSet<i64>,
    requests: BTreeSet<i64>,
}

impl State {
    fn note_outage(&mut self) {
        self.needs_grace = true;
        self.prompt_after = None;
        self.confirmed.clear();
    }

    fn was_prompt(&self, index: Index) -> bool {
        self.prompt_after.is_some_and(|after| after < index)
    }
}

impl LeaseClock {
    pub(crate) fn new(env: Env, store: &Store, election_timeout: Duration) -> Self {
        let clock = Self {
            env,
            outage_after: election_timeout.max(OUTAGE_MIN),
            state: Mutex::default(),
            requested: Notify::new(),
            reported: Notify::new(),
        };
        clock.reload(store);
        clock
    }

    /// Locks the state and reads the lease clock. The clock also stops if samples stop, as they
    /// do when the process is suspended.
    fn lock(&self) -> (MutexGuard<'_, State>, Duration) {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let limit = if state.is_running { self.outage_after } else { Duration::ZERO };
        let now = state.elapsed + self.env.now().saturating_sub(state.sampled_at).min(limit);
        (state, now)
    }

    /// Starts or stops the clock. Call it every [`LeaseExpiry::INTERVAL`].
    pub(crate) fn sample(&self, status: &Status) {
        let (mut state, elapsed) = self.lock();
        let now = self.env.now();
        if mem::replace(&mut state.applied, status.applied_index) < status.applied_index
            || state.expiry.is_empty()
        {
            (state.applied_at, state.progressed_at) = (now, now);
        } else if status.last.index <= status.applied_index {
            state.progressed_at = now;
        }
        if status.soft_state.role == Role::Leader || state.expiry.is_empty() {
            state.current_at = now;
        }
        let is_lagging = self.is_lagging(&state, now);
        let has_leader = status.soft_state.leader.is_some();
        let is_silent = TICK_INTERVAL + self.outage_after < now.saturating_sub(state.applied_at);
        let is_stalled = self.outage_after < now.saturating_sub(state.progressed_at) || is_silent;
        let was_suspended = self.outage_after < now.saturating_sub(state.sampled_at);
        state.is_running = has_leader && !is_stalled && !is_lagging;
        (state.elapsed, state.sampled_at) = (elapsed, now);
        if !state.is_running || was_suspended {
            state.note_outage();
        }
    }

    fn is_lagging(&self, state: &State, now: Duration) -> bool {
        TICK_INTERVAL + self.outage_after < now.saturating_sub(state.current_at)
    }

    /// Whether this member has recently been the leader or passed a read barrier. It is only
    /// meaningful while a lease exists.
    pub(crate) fn is_current(&self) -> bool {
        !self.is_lagging(&self.lock().0, self.env.now())
    }

    /// Runs `barrier` if this member must prove that it has applied the leader's committed entries.
    /// If it succeeds, the barrier returns the applied index.
    pub(crate) async fn confirm_current(&self, barrier: impl Future<Output = Option<Index>>) {
        let began = self.env.now();
        let is_due = {
            let (state, _) = self.lock();
            // The deadlines of later renewals then need no confirmation from the leader.
            let has_resumed = state.is_running && state.prompt_after.is_none();
            has_resumed || TICK_INTERVAL / 2 <= began.saturating_sub(state.current_at)
        };
        if is_due && let Some(Some(applied)) = self.env.timeout(self.outage_after, barrier).await {
            let now = self.env.now();
            self.lock().0.current_at = now;
            // A process that was suspended meanwhile has missed entries.
            if now.saturating_sub(began) <= self.outage_after {
                self.on_caught_up(applied);
            }
        }
    }

    /// Whether the log has been idle for so long that the leader must write a tick.
    pub(crate) fn needs_tick(&self) -> bool {
        let (state, _) = self.lock();
        let is_idle = state.progressed_at == state.sampled_at;
        is_idle && TICK_INTERVAL <= state.sampled_at - state.applied_at
    }

    /// The command that expires overdue leases, if this member is the leader and there are any.
    pub(crate) fn expired(&self, is_leader: bool) -> Option<LeaseCommand> {
        let (mut state, now) = self.lock();
        let is_sampled = self.env.now().saturating_sub(state.sampled_at) <= self.outage_after;
        if is_leader && !(state.is_running && is_sampled) {
            return None;
        }
        let starts_grace = mem::take(&mut state.needs_grace) && state.next_grace <= now;
        if starts_grace {
            state.next_grace = now + 3 * self.outage_after;
        }
        let command = state.expiry.look(now, is_leader && !starts_grace, self.outage_after);
        if command.is_none() && is_leader {
            // Each leader starts a grace period, and may be replaced before it ends.
            return state.expiry.overdue(now, self.outage_after);
        }
        command
    }

    /// Extends all leases if `term` is new. Call it before an entry of that term takes effect.
    pub(crate) fn on_term(&self, term: u64) {
        let (mut state, now) = self.lock();
        if state.term < term {
            state.term = term;
            state.expiry.extend_all(now, self.outage_after);
        }
    }

    pub(crate) fn on_applied(&self, store: &Store, command: &LeaseCommand) {
        let (mut state, now) = self.lock();
        state.expiry.follow(now, store, command.ids());
        for id in command.ids() {
            state.confirmed.remove(&id);
        }
    }

    /// Reads all leases, after the store was opened or replaced.
    pub(crate) fn reload(&self, store: &Store) {
        let (mut state, now) = self.lock();
        state.expiry.follow_all(now, store);
        state.note_outage();
    }

    pub(crate) fn remaining(&self, id: i64) -> Option<Duration> {
        let (state, now) = self.lock();
        state.expiry.remaining(now, id)
    }

    /// Records that this member has passed a read barrier, and has applied the log up to `index`.
    pub(crate) fn on_caught_up(&self, index: Index) {
        self.lock().0.prompt_after.get_or_insert(index);
    }

    /// Whether this member's deadline for a lease is as early as the leader's.
    pub(crate) fn is_accurate(&self, id: i64) -> bool {
        let (state, _) = self.lock();
        state.confirmed.contains(&id)
            || state.expiry.renewed_at(id).is_none_or(|index| state.was_prompt(Index(index)))
    }

    pub(crate) async fn wait_until_accurate(&self, id: i64) {
        loop {
            let reported = self.reported.notified();
            if self.is_accurate(id) {
                return;
            }
            reported.await;
        }
    }

    /// Applies a request or a report. Within its term, a delayed report only overstates the
    /// remaining time.
    pub(crate) fn on_deadline(&self, at: EntryId, deadline: &LeaseDeadline) {
        let (mut state, now) = self.lock();
        let LeaseDeadline { id, renewed_at, remaining_millis, term } = *deadline;
        if let Some(millis) = remaining_millis {
            if term != 0 && term < at.term.get() {
                return; // it would undo the extension
            }
            state.expiry.shorten(id, renewed_at, now.saturating_add(Duration::from_millis(millis)));
            if state.was_prompt(at.index) && state.expiry.renewed_at(id) == Some(renewed_at) {
                state.confirmed.insert(id);
            }
            self.reported.notify_waiters();
        } else {
            state.requests.insert(id);
            self.requested.notify_one();
        }
    }

    /// Waits for requests, and returns this member's reports for them.
    pub(crate) async fn next_reports(&self) -> Vec<LeaseDeadline> {
        self.requested.notified().await;
        let (mut state, now) = self.lock();
        let term = state.term;
        let report = |id, expiry: &LeaseExpiry| {
            let millis = expiry.remaining(now, id).unwrap_or_default().as_millis() + 1; // rounded up
            LeaseDeadline {
                id,
                renewed_at: expiry.renewed_at(id).unwrap_or_default(),
                remaining_millis: Some(millis.try_into().unwrap_or(u64::MAX)),
                term,
            }
        };
        mem::take(&mut state.requests).into_iter().map(|id| report(id, &state.expiry)).collect()
    }
}

#[cfg(test)]
mod tests {
    use kontiki::{
        Config, Membership, NodeId, Recovered, StoreId, clock::Timestamp, health::NodeIdentity,
        unstable::RaftCore,
    };
    use kontiki_store::{StoreCommand, StoreOptions};
    use tokio::time;

    use super::*;
    use crate::environment::System;

    fn follower_status() -> Status {
        let members = Membership::of_voters([(NodeId(1), "n1"), (NodeId(2), "n2")]);
        let memberships = vec![(EntryId::ZERO, members.into())];
        let recovered = Recovered { memberships, is_pristine: true, ..Recovered::default() };
        let core = RaftCore::new(Config::new(NodeId(1), 1), recovered, Timestamp(0)).unwrap();
        let identity = NodeIdentity { id: NodeId(1), cluster: 1, store: StoreId(1) };
        let mut status = Status::new(identity, Timestamp(0), core.status());
        status.soft_state.leader = Some(NodeId(2));
        status
    }

    /// The seconds that a follower counts against a lease in half a minute.
    async fn counted_seconds(gets_entries: bool, passes_barriers: bool) -> u64 {
        let store = Store::in_memory(StoreOptions::default()).unwrap();
        let grant = StoreCommand::Lease(LeaseCommand::Grant { id: 1, ttl: 60 });
        store.apply_commands(&[(1, 1, grant)], (1, 1)).unwrap();
        let clock = LeaseClock::new(System::current(), &store, Duration::from_secs(1));
        let mut status = follower_status();
        for _ in 0..300 {
            status.applied_index = Index(status.applied_index.get() + u64::from(gets_entries));
            clock.confirm_current(async { passes_barriers.then_some(status.applied_index) }).await;
            clock.sample(&status);
            time::advance(Duration::from_millis(100)).await;
        }
        60 - clock.remaining(1).unwrap().as_secs()
    }

    /// Three members that share a store with one lease. Their election timeout is one second.
    struct Members {
        store: Store,
        clocks: [LeaseClock; 3],
        index: u64,
        started: time::Instant,
    }

    impl Members {
        fn with_lease(ttl: i64) -> Self {
            let store = Store::in_memory(StoreOptions::default()).unwrap();
            let grant = StoreCommand::Lease(LeaseCommand::Grant { id: 1, ttl });
            store.apply_commands(&[(1, 1, grant)], (1, 1)).unwrap();
            let clock = |_| LeaseClock::new(System::current(), &store, Duration::from_secs(1));
            let clocks = std::array::from_fn(clock);
            Self { store, clocks, index: 1, started: time::Instant::now() }
        }

        fn renew(&mut self) {
            self.index += 1;
            let renew = LeaseCommand::Renew { ids: vec![1] };
            let commands = [(self.index, 1, StoreCommand::Lease(renew.clone()))];
            self.store.apply_commands(&commands, (self.index, 1)).unwrap();
            self.clocks.iter().for_each(|clock| clock.on_applied(&self.store, &renew));
        }

        /// Runs for `samples` intervals in `term`, whose number selects the leader. Returns the
        /// time since the grant if the leader expires the lease.
        async fn run(&mut self, term: u64, commits: bool, samples: u32) -> Option<Duration> {
            for _ in 0..samples {
                self.index += u64::from(commits);
                for (member, clock) in (0..).zip(&self.clocks) {
                    let is_leader = term % 3 == member;
                    let mut status = follower_status();
                    status.soft_state.role = if is_leader { Role::Leader } else { Role::Follower };
                    status.applied_index = Index(self.index);
                    status.last.index = Index(self.index + u64::from(is_leader && !commits));
                    if commits {
                        clock.on_term(term);
                    }
                    clock.confirm_current(async { commits.then_some(status.applied_index) }).await;
                    clock.sample(&status);
                    if clock.expired(is_leader).is_some() {
                        return Some(self.started.elapsed());
                    }
                }
                time::advance(LeaseExpiry::INTERVAL).await;
            }
            None
        }
    }

    #[tokio::test(start_paused = true)]
    async fn frequent_elections_do_not_keep_an_abandoned_lease_alive() {
        let mut members = Members::with_lease(5);
        let mut expired = None;
        for term in 1..=40 {
            if expired.is_none() {
                expired = members.run(term, true, 10).await;
            }
        }
        // Twice the TTL, one election timeout, and the slack for coalesced renewals.
        assert_eq!(expired, Some(Duration::from_millis(11_500)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_renewed_lease_survives_frequent_elections_and_outages() {
        let mut members = Members::with_lease(5);
        for term in 1..=24 {
            if term % 6 == 0 {
                assert_eq!(members.run(term - 1, false, 150).await, None);
            }
            assert_eq!(members.run(term, true, 10).await, None);
            if term % 4 == 0 {
                members.renew();
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_lease_gets_its_whole_grace_period_after_an_outage() {
        let mut members = Members::with_lease(1);
        assert_eq!(members.run(1, true, 10).await, None);
        assert_eq!(members.run(1, false, 100).await, None);
        assert_eq!(members.run(2, true, 20).await, None);
        assert!(members.run(2, true, 10).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_report_from_an_earlier_term_does_not_undo_an_extension() {
        let store = Store::in_memory(StoreOptions::default()).unwrap();
        let grant = StoreCommand::Lease(LeaseCommand::Grant { id: 1, ttl: 60 });
        store.apply_commands(&[(1, 1, grant)], (1, 1)).unwrap();
        let clock = LeaseClock::new(System::current(), &store, Duration::from_secs(1));
        clock.on_term(2);
        for (term, remaining) in [(1, 61), (2, 5)] {
            let report =
                LeaseDeadline { id: 1, renewed_at: 1, remaining_millis: Some(5_000), term };
            clock.on_deadline(EntryId::new(3, 2), &report);
            assert_eq!(clock.remaining(1), Some(Duration::from_secs(remaining)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_clock_needs_both_entries_and_read_barriers() {
        assert_eq!(counted_seconds(true, true).await, 30);
        assert!(counted_seconds(false, true).await <= 3);
        assert!(counted_seconds(true, false).await <= 3);
    }
}
