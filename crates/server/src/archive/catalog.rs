//! Determines the restorable ranges of a timeline from its listing and a few of its objects.

use std::{cmp::Ordering, collections::BTreeSet, fmt, time::SystemTime};

use chrono::{DateTime, SecondsFormat, Utc};

use super::{
    Archive, ArchiveError, Damage, DamageKind,
    format::{self, Manifest, Object},
};

/// A revision, and a time at which it was the current one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Point {
    /// The revision.
    pub revision: i64,
    /// The time on the uploader's clock.
    pub time: SystemTime,
}

fn rfc_3339(time: SystemTime) -> String {
    DateTime::<Utc>::from(time).to_rfc3339_opts(SecondsFormat::Millis, true)
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {} ({})", self.revision, rfc_3339(self.time))
    }
}

/// The state to restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Target {
    /// The last uploaded state.
    #[default]
    Latest,
    /// The last state at this revision.
    Revision(i64),
    /// The state at this time.
    Time(SystemTime),
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Latest => f.write_str("the latest state"),
            Self::Revision(revision) => write!(f, "revision {revision}"),
            Self::Time(time) => write!(f, "the state at {}", rfc_3339(*time)),
        }
    }
}

impl Target {
    pub(super) fn compare(self, point: Point) -> Ordering {
        match self {
            Self::Latest => Ordering::Greater,
            Self::Revision(revision) => revision.cmp(&point.revision),
            Self::Time(time) => time.cmp(&point.time),
        }
    }
}

/// An interval in which every revision and every time can be restored.
#[derive(Clone, Debug)]
pub struct Range {
    /// The first restorable point.
    pub first: Point,
    /// The last restorable point.
    pub last: Point,
    pub(super) snapshots: Vec<Manifest>,
    /// The last segment.
    pub(super) end: u64,
}

/// The history of one cluster.
#[derive(Clone, Debug)]
pub struct Timeline {
    /// The name, which starts with the time of the first upload.
    pub name: String,
    /// The restorable ranges in order. The history between them is lost.
    pub ranges: Vec<Range>,
    /// The unusable objects that have been found.
    pub damage: Vec<Damage>,
    objects: BTreeSet<Object>,
    /// The highest sequence number.
    pub(super) end: u64,
}

impl Archive {
    /// Returns the names of all timelines, oldest first.
    ///
    /// # Errors
    ///
    /// Fails if the archive is unreachable.
    pub async fn timeline_names(&self) -> Result<Vec<String>, ArchiveError> {
        let mut names = self.destination.directories().await.map_err(ArchiveError::Destination)?;
        names.retain(|name| format::is_timeline(name));
        names.sort();
        Ok(names)
    }

    /// Lists the timeline `name`, or all timelines, oldest first. This reads only a few objects, so
    /// [`verify`](Self::verify) may find more damage.
    ///
    /// # Errors
    ///
    /// Fails if the archive is unreachable or empty, or has no such timeline.
    pub async fn timelines(&self, name: Option<&str>) -> Result<Vec<Timeline>, ArchiveError> {
        let names = self.timeline_names().await?;
        let mut timelines = Vec::new();
        for name in names.iter().filter(|it| name.is_none_or(|name| name == *it)) {
            let mut timeline = Timeline {
                name: name.clone(),
                ranges: Vec::new(),
                damage: Vec::new(),
                objects: BTreeSet::new(),
                end: 0,
            };
            timeline.refresh(self).await?;
            timelines.push(timeline);
        }
        if names.is_empty() {
            return Err(ArchiveError::Empty);
        }
        if timelines.is_empty() { Err(ArchiveError::Timeline(names)) } else { Ok(timelines) }
    }
}

impl Timeline {
    /// Returns whether the last upload is restorable. After a gap, that takes a new snapshot.
    #[must_use]
    pub fn has_latest(&self) -> bool {
        self.range_of(Target::Latest).is_some()
    }

    /// Lists the objects and computes the ranges, without the objects that are known to be unusable.
    pub(super) async fn refresh(&mut self, archive: &Archive) -> Result<(), ArchiveError> {
        let mut listed = archive.objects(&self.name).await?;
        loop {
            self.objects = listed;
            self.find_ranges(archive).await?;
            if self.damage.iter().all(|it| it.kind != DamageKind::Missing) {
                return Ok(());
            }
            // A listing is not atomic. Retention may have deleted an object together with the manifest
            // that needs it, and a directory may omit an object that was just created.
            listed = archive.objects(&self.name).await?;
            let is_changed = self.objects.symmetric_difference(&listed).any(|it| match it {
                Object::Part(..) => false,
                _ => it.sequence() <= self.end,
            });
            if !is_changed {
                return Ok(());
            }
            self.damage.retain(|it| it.kind != DamageKind::Missing);
        }
    }

    /// Discards the damage that precedes the oldest snapshot, because retention deletes those objects.
    pub(super) fn discard_expired_damage(&mut self) {
        if let Some(oldest) = self.manifests().next() {
            self.damage.retain(|it| oldest <= it.object.sequence());
        }
    }

    /// The sequence numbers of the listed snapshots, in order.
    fn manifests(&self) -> impl Iterator<Item = u64> + use<> {
        let manifests = self.objects.range(Object::Manifest(0)..Object::Part(0, 0));
        Vec::from_iter(manifests.map(|it| it.sequence())).into_iter()
    }

    async fn find_ranges(&mut self, archive: &Archive) -> Result<(), ArchiveError> {
        self.end = self.objects.iter().map(|it| it.sequence()).max().unwrap_or_default();
        self.ranges.clear();
        for sequence in self.manifests() {
            let result = archive.manifest(&self.name, sequence).await;
            let Some(snapshot) = self.note(result)? else { continue };
            // A manifest follows the segment that commits it.
            self.end = self.end.max(sequence + 1);
            if !snapshot.parts().all(|part| self.is_usable(part)) {
                continue;
            }
            match self.ranges.last_mut().filter(|range| sequence <= range.end) {
                Some(range) => range.snapshots.push(snapshot),
                None => {
                    let (end, last) = self.follow(archive, snapshot).await?;
                    self.ranges.push(Range {
                        first: snapshot.point(),
                        last,
                        snapshots: vec![snapshot],
                        end,
                    });
                }
            }
        }
        // The latest manifest may not be published yet, but it is once another segment follows.
        if 1 < self.end
            && let Ok(segment) = archive.segment(&self.name, self.end - 1).await
            && let Some(snapshot) = segment.snapshot
            && self.objects.contains(&Object::Part(snapshot.sequence, 0))
            && self.ranges.last().is_none_or(|it| it.end < snapshot.sequence)
        {
            self.is_usable(Object::Manifest(snapshot.sequence));
        }
        Ok(())
    }

    /// Finds the last segment that continues a snapshot without a gap.
    async fn follow(
        &mut self,
        archive: &Archive,
        snapshot: Manifest,
    ) -> Result<(u64, Point), ArchiveError> {
        let mut end = snapshot.sequence;
        while end < self.end && self.is_usable(Object::Segment(end + 1)) {
            end += 1;
        }
        while snapshot.sequence < end {
            let result = archive.segment(&self.name, end).await;
            match self.note(result)? {
                Some(segment) if segment.start <= snapshot.sequence => {
                    return Ok((end, segment.point()));
                }
                Some(segment) => end = segment.start - 1,
                None => end -= 1,
            }
        }
        Ok((end, snapshot.point()))
    }

    /// Checks that an object is listed and not damaged. Records it if it is missing.
    fn is_usable(&mut self, object: Object) -> bool {
        if !self.objects.contains(&object) {
            self.add(Damage::new(&self.name, object, DamageKind::Missing));
        }
        self.damage.binary_search_by_key(&object, |it| it.object).is_err()
    }

    /// Records an unusable object. Passes all other errors on.
    pub(super) fn note<T>(
        &mut self,
        result: Result<T, ArchiveError>,
    ) -> Result<Option<T>, ArchiveError> {
        match result {
            Err(ArchiveError::Damaged(damage) | ArchiveError::Unreadable(damage)) => {
                self.add(damage);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    fn add(&mut self, damage: Damage) {
        if let Err(at) = self.damage.binary_search_by_key(&damage.object, |it| it.object) {
            self.damage.insert(at, damage);
        }
    }

    pub(super) fn range_of(&self, target: Target) -> Option<&Range> {
        self.ranges.iter().rfind(|range| match target {
            Target::Latest => range.end == self.end,
            _ => target.compare(range.first).is_ge() && target.compare(range.last).is_le(),
        })
    }

    /// The error for a target that is in no range.
    pub(super) fn unavailable(&self, target: Target) -> ArchiveError {
        let before = self.ranges.iter().rfind(|it| target.compare(it.last).is_gt());
        let after = self.ranges.iter().find(|it| target.compare(it.first).is_lt());
        let between = before.map_or(0, |it| it.end + 1)
            ..=after.map_or(u64::MAX, |it| it.snapshots[0].sequence);
        let cause = self.damage.iter().find(|it| between.contains(&it.object.sequence())).cloned();
        let nearest =
            before.map(|it| it.last).into_iter().chain(after.map(|it| it.first)).collect();
        ArchiveError::Unavailable { target, cause, nearest }
    }
}
