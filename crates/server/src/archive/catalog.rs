//! Determines the restorable ranges of a timeline from its listing and a few of its objects.

use std::{
    cmp::Ordering,
    collections::BTreeSet,
    fmt,
    time::{Duration, SystemTime},
};

use chrono::{DateTime, SecondsFormat, Utc};

use super::{
    Archive, ArchiveError, Damage, DamageKind,
    format::{self, Manifest, Object, Segment},
    origin::Origin,
    time_search::Cut,
};

/// A revision, and a time at which it was the current one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Point {
    /// The revision.
    pub revision: i64,
    /// The time according to the members' clocks.
    pub time: SystemTime,
}

pub(super) fn rfc_3339(time: SystemTime) -> String {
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

/// An interval in which every revision can be restored.
#[derive(Clone, Debug)]
pub struct Range {
    /// The first restorable point.
    pub first: Point,
    /// The last restorable point.
    pub last: Point,
    pub(super) snapshots: Vec<Manifest>,
    /// The last segment.
    pub(super) end: u64,
    /// The position after that segment, as the manifest of a snapshot there.
    pub(super) tail: Manifest,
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
    /// Why the record of the timeline's origin is unusable. No restorable point depends on it.
    pub origin_damage: Option<DamageKind>,
    objects: BTreeSet<Object>,
    /// The highest sequence number.
    pub(super) end: u64,
    pub(super) origin: Option<Origin>,
    /// One of the last two segments, if it is usable.
    pub(super) head: Option<Segment>,
}

impl Archive {
    /// Returns the names of all timelines, oldest first. Those of the same second are in no
    /// particular order.
    ///
    /// # Errors
    ///
    /// Fails if the archive is unreachable.
    pub(crate) async fn timeline_names(&self) -> Result<Vec<String>, ArchiveError> {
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
        let (selected, others): (Vec<_>, Vec<_>) =
            names.into_iter().partition(|listed| name.is_none_or(|name| name == listed));
        let timelines = self.read_timelines(&selected).await?;
        if !timelines.is_empty() {
            return Ok(timelines);
        }
        let candidates = self.read_timelines(&others).await?;
        if candidates.is_empty() {
            return Err(ArchiveError::Empty);
        }
        Err(ArchiveError::Timeline(candidates.into_iter().map(|other| other.name).collect()))
    }

    /// Reads those of the timelines that have any object, and sorts them by their start.
    async fn read_timelines(&self, names: &[String]) -> Result<Vec<Timeline>, ArchiveError> {
        let mut timelines = Vec::new();
        for name in names {
            let origin = self.origin(name).await?;
            let origin_damage = origin.as_ref().err().copied();
            let mut timeline = Timeline {
                name: name.clone(),
                ranges: Vec::new(),
                damage: Vec::new(),
                objects: BTreeSet::new(),
                end: 0,
                origin_damage: origin_damage.filter(|kind| *kind != DamageKind::Missing),
                origin: origin.ok(),
                head: None,
            };
            timeline.refresh(self).await?;
            // Azure's hierarchical namespace keeps the directories of a deleted timeline.
            if timeline.objects.is_empty() && origin_damage == Some(DamageKind::Missing) {
                continue;
            }
            for sequence in [timeline.end, timeline.end.saturating_sub(1)] {
                if timeline.head.is_none() && 0 < sequence {
                    timeline.head = self.segment(name, sequence).await.ok();
                }
            }
            timelines.push(timeline);
        }
        timelines.sort_by_key(Timeline::start_order);
        Ok(timelines)
    }

    /// Deletes a timeline. The caller must make sure that no cluster still uploads to it.
    ///
    /// # Errors
    ///
    /// Fails if a request to the archive fails. The remaining points can still be restored, and the
    /// deletion can be repeated.
    pub async fn delete_timeline(&self, timeline: &Timeline) -> Result<(), ArchiveError> {
        let name = &timeline.name;
        self.delete(name, self.objects(name).await?).await?;
        let origin = self.destination.delete(vec![Origin::object_name(name)]).await;
        origin.map_err(ArchiveError::Destination)?;
        self.destination.remove_directory(name).await.map_err(ArchiveError::Destination)
    }
}

impl Timeline {
    /// Returns whether the last upload is restorable. After a gap, that takes a new snapshot.
    #[must_use]
    pub fn has_latest(&self) -> bool {
        self.snapshot_for(Target::Latest).is_some()
    }

    /// Returns the cluster ID that clients saw, if the timeline has a usable snapshot.
    #[must_use]
    pub fn cluster_id(&self) -> Option<u64> {
        self.ranges.last()?.snapshots.last().map(|it| it.cluster_id)
    }

    /// Returns the number of keys at the last upload, if it is recorded.
    #[must_use]
    pub fn keys(&self) -> Option<u64> {
        self.head.as_ref()?.census.map(|it| it.keys)
    }

    /// Returns the timeline that this one continues, if one is recorded.
    #[must_use]
    pub fn parent(&self) -> Option<&str> {
        self.origin.as_ref().map(|it| &*it.parent).filter(|it| !it.is_empty())
    }

    /// Describes how the timeline began, if that is recorded. The text is meant for people.
    #[must_use]
    pub fn describe_origin(&self) -> Option<String> {
        self.origin.as_ref().map(ToString::to_string)
    }

    /// Returns the time of the last usable upload, which need not be restorable.
    #[must_use]
    pub fn last_upload(&self) -> Option<SystemTime> {
        let restorable = self.ranges.last().map(|it| it.last.time);
        self.head.as_ref().map(|it| format::system_time(it.time)).or(restorable)
    }

    /// Returns the highest revision that the cluster is known to have reached. Returns `None` if no
    /// object is usable, as with another key.
    #[must_use]
    pub fn highest_revision(&self) -> Option<i64> {
        let restorable = self.ranges.last().map(|it| it.last.revision);
        let uploaded = self.head.as_ref().map(Segment::last_revision);
        restorable.max(uploaded).max(self.origin.as_ref().map(Origin::start))
    }

    /// Returns whether `earlier` began before this timeline, and was still extended after this one
    /// began. Two clusters have then used the archive at the same time.
    #[must_use]
    pub fn ran_beside(&self, earlier: &Self) -> bool {
        let Some(mut began) = self.first_time() else { return false };
        // Retention advances the first point, but the name still bounds the start. A name that
        // precedes the earlier timeline's comes from a wrong clock, and proves nothing.
        if let Some(created) = self.created()
            && earlier.created() <= Some(created)
        {
            began = began.min(created + Duration::from_secs(1));
        }
        self.began_after(earlier) && earlier.last_upload().is_some_and(|last| began < last)
    }

    /// A recorded parent takes precedence, because it depends on no clock.
    fn began_after(&self, other: &Self) -> bool {
        let is_child = self.parent() == Some(&other.name);
        let is_parent = other.parent() == Some(&self.name);
        is_child || (!is_parent && other.start_order() < self.start_order())
    }

    /// Orders timelines by their start. Their names cannot, because they are random within a second.
    fn start_order(&self) -> impl Ord + use<> {
        let first_upload = self.first_time().or_else(|| self.last_upload());
        (self.created(), first_upload, self.name.clone())
    }

    fn created(&self) -> Option<SystemTime> {
        format::creation_time(&self.name)
    }

    /// The time of the first restorable point.
    fn first_time(&self) -> Option<SystemTime> {
        self.ranges.first().map(|range| range.first.time)
    }

    /// Whether `target` is between the first and the last point, or damage or a wrong clock may hide it.
    pub(super) fn may_contain(&self, target: Target) -> bool {
        let ends = || self.ranges.iter().flat_map(|it| it.snapshots.iter().chain([&it.tail]));
        let has_unknown_end = matches!(target, Target::Time(_))
            && ends().last().is_some_and(|it| it.label().is_disputed());
        target == Target::Latest
            || !self.damage.is_empty()
            || has_unknown_end
            || (ends().any(|it| target.compare(it.point()).is_ge())
                && ends().any(|it| target.compare(it.point()).is_le()))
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
                    let tail = self.follow(archive, snapshot).await?;
                    self.ranges.push(Range {
                        first: snapshot.point(),
                        last: tail.point(),
                        snapshots: vec![snapshot],
                        end: tail.sequence,
                        tail,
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
    ) -> Result<Manifest, ArchiveError> {
        let mut end = snapshot.sequence;
        while end < self.end && self.is_usable(Object::Segment(end + 1)) {
            end += 1;
        }
        while snapshot.sequence < end {
            let result = archive.segment(&self.name, end).await;
            match self.note(result)? {
                Some(segment) if segment.start <= snapshot.sequence => {
                    return Ok(segment.manifest());
                }
                Some(segment) => end = segment.start - 1,
                None => end -= 1,
            }
        }
        Ok(snapshot)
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

    /// The last snapshot from which a revision or the latest state can be restored.
    pub(super) fn snapshot_for(&self, target: Target) -> Option<Cut> {
        let range = self.ranges.iter().rposition(|range| match target {
            Target::Latest => range.end == self.end,
            _ => target.compare(range.first).is_ge() && target.compare(range.last).is_le(),
        })?;
        let is_early_enough = |it: &Manifest| target.compare(it.point()).is_ge();
        let snapshot = self.ranges[range].snapshots.iter().rposition(is_early_enough)?;
        Some(Cut { range, snapshot, ..Cut::default() })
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
