//! Checks that no lease expires early.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use kontiki::Term;
use kontiki_store::Lease;

use crate::world::Checked;

/// The part of a gap between commits that may count against a lease. The log can be idle for a
/// second, a leader needs two election timeouts to step down, and its followers two more to notice.
const OUTAGE_DETECTION: Duration = Duration::from_secs(5);

#[derive(Default)]
struct History {
    /// The TTL in world time, on the fastest clock.
    ttl: Duration,
    renewal_index: u64,
    /// When the last renewal was committed.
    renewed_at: Duration,
    /// When the client sent the last renewal that was acknowledged.
    acknowledged: Option<Duration>,
    expired_at: Option<Duration>,
}

#[derive(Default)]
pub(crate) struct Leases {
    drift_ppm: u64,
    all: BTreeMap<i64, History>,
    /// Periods in which nothing was committed although a client tried every member.
    outages: Vec<Range<Duration>>,
    /// Whether that client is running.
    pub(crate) detects_outages: bool,
    pub(crate) last_commit: Duration,
    term: Term,
    /// When each leader committed its first entry.
    elections: Vec<Duration>,
}

impl Leases {
    pub(super) fn new(drift_ppm: u64) -> Self {
        Self { drift_ppm, ..Self::default() }
    }

    pub(super) fn on_term(&mut self, term: Term, now: Duration) {
        if self.term < term {
            self.term = term;
            self.elections.push(now);
        }
    }

    pub(super) fn on_commit(&mut self, live: &[Lease], now: Duration) {
        self.record_outage(now);
        for lease in live {
            let micros =
                lease.ttl.unsigned_abs() * 1_000_000 * 1_000_000 / (1_000_000 + self.drift_ppm);
            let history = self.all.entry(lease.id).or_default();
            history.ttl = Duration::from_micros(micros);
            if history.renewal_index != lease.renewed_at {
                (history.renewal_index, history.renewed_at) = (lease.renewed_at, now);
            }
        }
    }

    fn record_outage(&mut self, now: Duration) {
        let outage = self.last_commit + OUTAGE_DETECTION..now;
        if self.detects_outages && !outage.is_empty() {
            self.outages.push(outage);
        }
        self.last_commit = now;
    }

    /// Checks that the cluster was available for a whole TTL before the leader decided to expire.
    pub(super) fn on_expiry(&mut self, id: i64, proposed_at: Duration, now: Duration) -> Checked {
        self.record_outage(now);
        let history = self.all.entry(id).or_default();
        history.expired_at = Some(now);
        let History { renewed_at, ttl, .. } = *history;
        let overlap = |outage: &Range<Duration>| {
            outage.end.min(proposed_at).saturating_sub(outage.start.max(renewed_at))
        };
        let unavailable: Duration = self.outages.iter().map(overlap).sum();
        if proposed_at < renewed_at + unavailable + ttl {
            return Err(format!(
                "a lease expired early: lease {id} with a TTL of {ttl:?} was renewed at \
                 {renewed_at:?} and expired at {proposed_at:?}, with {unavailable:?} of outages"
            ));
        }
        // After a more recent election, the old leader may still have been deciding.
        let elected_at = self.elections.iter().rfind(|at| **at + OUTAGE_DETECTION <= proposed_at);
        if let Some(&elected_at) = elected_at
            && proposed_at < elected_at.min(renewed_at + unavailable + ttl) + ttl
        {
            return Err(format!(
                "a lease expired early: lease {id} with a TTL of {ttl:?} was renewed at \
                 {renewed_at:?} and expired at {proposed_at:?}, despite an election at \
                 {elected_at:?}"
            ));
        }
        self.check_promise(id)
    }

    /// Records that a grant or renewal that was sent at `sent_at` has been acknowledged.
    pub(crate) fn on_acknowledged(&mut self, id: i64, sent_at: Duration) -> Checked {
        let history =
            self.all.get_mut(&id).ok_or_else(|| format!("lease {id} was never granted"))?;
        history.acknowledged = history.acknowledged.max(Some(sent_at));
        self.check_promise(id)
    }

    /// Until when the holder may rely on a lease.
    pub(crate) fn promised_until(&self, id: i64) -> Duration {
        self.all
            .get(&id)
            .and_then(|history| Some(history.acknowledged? + history.ttl))
            .unwrap_or_default()
    }

    fn check_promise(&self, id: i64) -> Checked {
        let promised = self.promised_until(id);
        match self.all[&id].expired_at {
            Some(at) if at < promised => Err(format!(
                "a renewed lease expired: lease {id} ended at {at:?}, before {promised:?}"
            )),
            _ => Ok(()),
        }
    }
}
