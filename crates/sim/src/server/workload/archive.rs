//! Injects faults into the archive's destination, and restores from it.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use kontiki::with_causes;
use kontiki_server::{
    archive::{Archive, ArchiveError, Point, Selection, Target, Timeline},
    simulation::Environment as _,
};

use crate::{
    server::{bucket::Bucket, client::Client, cluster::Phase, coverage::Covered, executor::lock},
    world::Checked,
};

/// How long the archive may stay behind without progress after the faults have ended.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) async fn check_archive(client: Client) {
    let Some(bucket) = &client.cluster.bucket else { return };
    let mut operator =
        Operator { client: &client, bucket, archive: bucket.archive(None), seen: BTreeMap::new() };
    if let Err(violation) = operator.run().await {
        client.fail(format!("archive: {violation}"));
    }
}

struct Operator<'a> {
    client: &'a Client,
    bucket: &'a Bucket,
    archive: Archive,
    /// The points of each timeline that have been restorable.
    seen: BTreeMap<String, Vec<Point>>,
}

impl Operator<'_> {
    async fn run(&mut self) -> Checked {
        let client = self.client;
        while client.cluster.phase.get() != Phase::Recovered {
            lock(&self.bucket.state).fault_percent = client.pick(&[0, 0, 5, 30, 90, 100, 100]);
            client.sleep(client.millis(1_000, 8_000)).await;
            self.check().await?;
        }
        lock(&self.bucket.state).fault_percent = 0;
        let (began, mut progress) = (self.wall_clock(), (None, client.now()));
        while client.model().current().can_be_archived() {
            let latest = self.check().await?;
            if Some(began) < latest {
                break;
            }
            if progress.0 != latest {
                progress = (latest, client.now());
            }
            if progress.1 + STALL_TIMEOUT < client.now() {
                return Err("it does not catch up after the faults".to_owned());
            }
            client.sleep(Duration::from_secs(3)).await;
        }
        Ok(())
    }

    fn wall_clock(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + self.client.cluster.scheduler.unix_time()
    }

    /// Returns the latest restorable time.
    async fn check(&mut self) -> Checked<Option<SystemTime>> {
        let mut timelines = match self.archive.timelines(None).await {
            Err(ArchiveError::Empty) => Vec::new(),
            result => result.map_err(|error| with_causes(&error))?,
        };
        for timeline in &mut timelines {
            self.archive
                .verify(timeline, &mut |_, _| {})
                .await
                .map_err(|error| with_causes(&error))?;
            self.check_retention(timeline)?;
            for range in &timeline.ranges {
                let (first, last) = (range.first, range.last);
                let revision = first.revision
                    + self.client.below(last.revision.abs_diff(first.revision) + 1).cast_signed();
                let span = last.time.duration_since(first.time).unwrap_or_default();
                let time = first.time + span / 7 * self.client.pick(&[0, 1, 3, 5, 6]);
                for target in [
                    Target::Revision(revision),
                    Target::Time(time),
                    Target::Revision(last.revision),
                ] {
                    self.restore(timeline, target).await?;
                }
            }
        }
        // Two uploaders may race for the first timeline, but only an import ends one.
        let restorable = timelines.iter().filter(|it| !it.ranges.is_empty()).count();
        if 1 < restorable && !self.client.cluster.parameters.is_maintenance {
            return Err("the cluster has abandoned its timeline".to_owned());
        }
        Ok(timelines.iter().filter_map(|it| Some(it.ranges.last()?.last.time)).max())
    }

    /// A point stays restorable until it is older than the retention.
    fn check_retention(&mut self, timeline: &Timeline) -> Checked {
        let (now, retention) = (self.wall_clock(), self.bucket.options.retention);
        let seen = self.seen.entry(timeline.name.clone()).or_default();
        let latest = seen.last().copied();
        seen.retain(|point| retention.is_zero() || now <= point.time + retention);
        let has = |point: &Point| {
            timeline.ranges.iter().any(|it| (it.first.time..=it.last.time).contains(&point.time))
        };
        if let Some(point) = seen.iter().find(|point| !has(point)) {
            return Err(format!("{point} is no longer restorable"));
        }
        if timeline.ranges.last().map(|it| it.last.revision) < latest.map(|it| it.revision) {
            return Err("its latest point was deleted".to_owned());
        }
        seen.extend(timeline.ranges.iter().flat_map(|it| [it.first, it.last]));
        timeline.damage.first().map_or(Ok(()), |damage| Err(damage.to_string()))
    }

    async fn restore(&self, timeline: &Timeline, target: Target) -> Checked {
        let mut selection = Selection::default();
        (selection.timeline, selection.target) = (Some(timeline.name.clone()), target);
        let point = self
            .archive
            .fetch(&selection, &mut |_, _| {})
            .await
            .map_err(|error| with_causes(&error))?;
        let committed_by = match target {
            Target::Revision(revision) if revision != point.point().revision => {
                return Err(format!("{target} yields {}", point.point()));
            }
            Target::Time(time) => {
                let age = self.wall_clock().duration_since(time).unwrap_or_default();
                self.client
                    .now()
                    .saturating_sub(age / self.client.cluster.parameters.wall_clock_speed)
            }
            _ => self.client.now(),
        };
        self.client.count(Covered::RestorePoint);
        self.client
            .model()
            .check_restore_point(&point, committed_by)
            .map_err(|what| format!("{target}: {what}"))
    }
}
