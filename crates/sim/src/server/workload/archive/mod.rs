//! Injects faults into the archive's destination and the members' wall clocks, and restores from the
//! archive.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
    time::{Duration, SystemTime},
};

use kontiki::{NodeId, with_causes};
use kontiki_server::{
    archive::{
        Archive, ArchiveError, Point, RestorePoint, Selection, Target, Timeline, bump_above,
    },
    simulation::Environment as _,
};

use crate::{
    server::{bucket::Bucket, client::Client, cluster::Phase, coverage::Covered, executor::lock},
    world::Checked,
};

/// How long the archive may stay behind without progress after the faults have ended.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

/// A restored state may be this much older than the requested time.
const TOLERANCE: Duration = Duration::from_secs(5);

/// The errors of a wrong clock, in seconds.
const CLOCK_ERRORS: [i64; 7] = [8, -8, 40, -40, 86_400, 365 * 86_400, -30 * 86_400];

/// Monotonic clocks drift by up to this fraction of the time that they measure.
const DRIFT_DIVISOR: u32 = 19;

pub(crate) async fn check_archive(client: Client) {
    let Some(bucket) = &client.cluster.bucket else { return };
    let mut operator = Operator {
        client: &client,
        bucket,
        archive: bucket.archive(None),
        seen: BTreeMap::new(),
        has_clock_faults: client.percent(70),
        wrong_clock: None,
        wrong_since: None,
    };
    if let Err(violation) = operator.run().await {
        client.fail(format!("archive: {violation}"));
    }
}

struct Operator<'a> {
    client: &'a Client,
    bucket: &'a Bucket,
    archive: Archive,
    /// The revisions of each timeline that have been restorable.
    seen: BTreeMap<String, BTreeSet<i64>>,
    has_clock_faults: bool,
    /// The member whose wall clock is set wrong from time to time. It was the leader at first.
    wrong_clock: Option<NodeId>,
    /// When that first happened.
    wrong_since: Option<Duration>,
}

impl Operator<'_> {
    async fn run(&mut self) -> Checked {
        let client = self.client;
        let mut corruptions = client.pick(&[0, 0, 3]);
        while client.cluster.phase.get() != Phase::Recovered {
            {
                let mut state = lock(&self.bucket.state);
                state.fault_percent = client.pick(&[0, 0, 5, 30, 90, 100, 100]);
                if 0 < corruptions && client.percent(30) {
                    corruptions -= 1;
                    state.corruptions += 1;
                }
            }
            client.sleep(client.millis(1_000, 8_000)).await;
            self.check().await?;
            self.set_clock(if client.percent(50) { client.pick(&CLOCK_ERRORS) } else { 0 });
        }
        {
            let mut state = lock(&self.bucket.state);
            (state.fault_percent, state.corruptions) = (0, 0);
        }
        self.set_clock(0);
        let (began, mut progress) = (client.now(), (None, client.now()));
        while client.model().current().can_be_archived() {
            let latest = self.check().await?;
            let verified = self.check_verified().await?;
            if verified.is_some_and(|age| began + age + age / DRIFT_DIVISOR < client.now())
                && latest.is_some_and(|it| client.model().revision_at(began) <= it.revision)
            {
                break;
            }
            // The time of an idle cluster advances even if nothing is verified.
            let state =
                Some((latest.map(|it| it.revision), verified.map(|age| age < STALL_TIMEOUT / 2)));
            if progress.0 != state {
                progress = (state, client.now());
            }
            if progress.1 + STALL_TIMEOUT < client.now() {
                return Err(format!(
                    "it does not catch up after the faults: {latest:?}, verified {verified:?} ago"
                ));
            }
            client.sleep(Duration::from_secs(3)).await;
        }
        Ok(())
    }

    fn set_clock(&mut self, error_seconds: i64) {
        if self.has_clock_faults && self.wrong_clock.is_none() && error_seconds != 0 {
            let members = self.client.cluster.members.borrow();
            self.wrong_clock = members.values().find_map(|it| it.raft.soft_state.borrow().leader);
        }
        let Some(member) = self.wrong_clock else { return };
        if error_seconds != 0 {
            self.client.count(Covered::ClockStep);
            self.wrong_since.get_or_insert(self.client.now());
        }
        self.client.cluster.wall_clock_error(member).store(error_seconds * 1000, Ordering::Relaxed);
    }

    /// Converts a time of the world.
    fn wall_clock(&self, time: Duration) -> SystemTime {
        let scheduler = &self.client.cluster.scheduler;
        SystemTime::UNIX_EPOCH + scheduler.unix_time() - self.client.now().saturating_sub(time)
    }

    /// Returns the latest restorable point.
    async fn check(&mut self) -> Checked<Option<Point>> {
        let mut timelines = match self.archive.timelines(None).await {
            Err(ArchiveError::Empty) => Vec::new(),
            result => result.map_err(|error| with_causes(&error))?,
        };
        check_bump(&timelines)?;
        timelines.retain(|it| !lock(&self.bucket.state).inherited.contains(&it.name));
        for timeline in &mut timelines {
            self.archive
                .verify(timeline, &mut |_, _| {})
                .await
                .map_err(|error| with_causes(&error))?;
            self.check_retention(timeline)?;
            for range in &timeline.ranges {
                let (first, last) = (range.first.revision, range.last.revision);
                let revision = first + self.client.below(last.abs_diff(first) + 1).cast_signed();
                self.restore_revision(&timeline.name, revision).await?;
                self.restore_revision(&timeline.name, last).await?;
            }
            for _ in 0..3 {
                let age = self.client.millis(100, 40_000);
                self.restore_time(timeline, self.client.now().saturating_sub(age)).await?;
            }
        }
        self.check_verified().await?;
        // Two uploaders may race for the first timeline, but only an import or corruption ends one.
        let restorable = timelines.iter().filter(|it| !it.ranges.is_empty()).count();
        let corrupted = lock(&self.bucket.state).corrupted.len();
        if 1 + corrupted < restorable && !self.client.cluster.parameters.is_maintenance {
            return Err("the cluster has abandoned its timeline".to_owned());
        }
        let latest = timelines.iter().filter_map(|it| Some(it.ranges.last()?.last));
        Ok(latest.max_by_key(|it| it.revision))
    }

    /// The start of the retention, in the world's time.
    fn retained_since(&self) -> Duration {
        let retention = self.bucket.options.retention;
        // The wall clock keeps a fast monotonic clock from deleting early, unless it is wrong.
        let drift = self.wrong_since.map_or(Duration::ZERO, |_| retention / DRIFT_DIVISOR);
        let retention =
            if retention.is_zero() { Duration::MAX } else { retention.saturating_sub(drift) };
        self.client.now().saturating_sub(retention)
    }

    /// A revision stays restorable until it was replaced before the retention, whatever the clocks say.
    fn check_retention(&mut self, timeline: &Timeline) -> Checked {
        let oldest = self.client.model().revision_at(self.retained_since());
        let seen = self.seen.entry(timeline.name.clone()).or_default();
        if timeline.ranges.last().map(|it| it.last.revision) < seen.last().copied() {
            return Err("its latest point was deleted".to_owned());
        }
        let has = |revision: &i64| {
            timeline
                .ranges
                .iter()
                .any(|it| (it.first.revision..=it.last.revision).contains(revision))
        };
        // An import changes the meaning of the revisions.
        if let Some(revision) = seen.range(oldest..).find(|it| !has(it))
            && !self.client.cluster.parameters.is_maintenance
        {
            return Err(format!("revision {revision} is no longer restorable"));
        }
        seen.extend(timeline.ranges.iter().flat_map(|it| [it.first.revision, it.last.revision]));
        let state = lock(&self.bucket.state);
        let unexpected = timeline.damage.iter().find(|it| !state.corrupted.contains(&it.name));
        unexpected.map_or(Ok(()), |damage| Err(damage.to_string()))
    }

    /// Restores the point that each member reports as verified. Returns the lowest reported age.
    async fn check_verified(&self) -> Checked<Option<Duration>> {
        let reports: BTreeSet<_> = {
            let members = self.client.cluster.members.borrow();
            members.values().filter_map(|it| it.handlers.verified_point()).collect()
        };
        let oldest = self.client.model().revision_at(self.retained_since());
        let points: BTreeSet<_> =
            reports.iter().map(|(timeline, revision, _)| (timeline, *revision)).collect();
        for (timeline, revision) in points {
            let restored = self.restore_revision(timeline, revision).await;
            // A member that has lost contact reports a point that may have expired since.
            if oldest <= revision {
                restored.map_err(|what| format!("a point is reported as verified, but {what}"))?;
                self.client.count(Covered::VerifiedPoint);
            }
        }
        Ok(reports.iter().map(|(.., age)| *age).min())
    }

    async fn fetch(&self, timeline: &str, target: Target) -> Result<RestorePoint, ArchiveError> {
        let mut selection = Selection::default();
        (selection.timeline, selection.target) = (Some(timeline.to_owned()), target);
        self.archive.fetch(&selection, &mut |_, _| {}).await
    }

    async fn restore_revision(&self, timeline: &str, revision: i64) -> Checked {
        let target = Target::Revision(revision);
        let point = self.fetch(timeline, target).await.map_err(|error| with_causes(&error))?;
        if revision != point.point().revision {
            return Err(format!("{target} yields {}", point.point()));
        }
        self.client.count(Covered::RestorePoint);
        let checked = self.client.model().check_restore_point(&point, self.client.now());
        checked.map_err(|what| format!("{target}: {what}"))
    }

    /// A restore to `time` yields a state that was current shortly before, or refuses.
    async fn restore_time(&self, timeline: &Timeline, time: Duration) -> Checked {
        let wall_clock = self.wall_clock(time);
        let target = Target::Time(wall_clock);
        let point = match self.fetch(&timeline.name, target).await {
            Ok(point) => point,
            Err(ArchiveError::Uncertain { .. }) => return Ok(()),
            Err(error) => {
                let has =
                    |first: Point, last: Point| (first.time..=last.time).contains(&wall_clock);
                let is_listed = timeline.ranges.iter().any(|it| has(it.first, it.last));
                let is_excused = !is_listed || self.wrong_since.is_some();
                return if is_excused { Ok(()) } else { Err(with_causes(&error)) };
            }
        };
        // While a clock is wrong, the time is carried by a monotonic clock, which drifts.
        let carried =
            self.wrong_since.map_or(Duration::ZERO, |it| self.client.now().saturating_sub(it));
        let slack = carried / DRIFT_DIVISOR;
        self.client.count(Covered::RestorePoint);
        let model = self.client.model();
        // A single member that starts with a wrong clock misdates later changes by its error.
        let mut earliest = time;
        let mut latest = time;
        for &(start, ahead_ms) in self.client.cluster.misdated_starts.borrow().iter() {
            let error = Duration::from_millis(ahead_ms.unsigned_abs());
            if 0 < ahead_ms {
                earliest = earliest.min(time.saturating_sub(error).max(start));
            } else if model.revision_at(start) < point.point().revision {
                latest = latest.max(time + error);
            }
        }
        model
            .check_restore_point(&point, latest + slack)
            .map_err(|what| format!("{target}: {what}"))?;
        let oldest = model
            .revision_at(earliest.saturating_sub(TOLERANCE + TOLERANCE / DRIFT_DIVISOR + slack));
        if point.point().revision < oldest && !self.client.cluster.parameters.is_maintenance {
            return Err(format!(
                "{target} yields {}, but revision {oldest} is much older",
                point.point()
            ));
        }
        Ok(())
    }
}

/// A second restore from the same point continues above the revisions of the first one.
fn check_bump(timelines: &[Timeline]) -> Checked {
    let ranges = || timelines.iter().flat_map(|it| &it.ranges);
    let highest = ranges().map(|it| it.last.revision).max().unwrap_or_default();
    match ranges().map(|it| it.first.revision).find(|it| it + bump_above(timelines, *it) <= highest)
    {
        Some(revision) => {
            Err(format!("a restore of revision {revision} reuses revision {highest}"))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
