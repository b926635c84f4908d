//! Decisions that involve several timelines.
//!
//! Two timelines are known to overlap only if the original uploaded after the other began, which an
//! idle cluster does every 30 seconds. A restored cluster whose clock was behind can look like such
//! an overlap.

#[cfg(test)]
mod tests;

use std::ops::Range;

use super::{
    Archive, ArchiveError, RestorePoint, Target, Timeline,
    origin::Kind,
    reader::{Changes, OnProgress},
};
use crate::proto::mvccpb::KeyValue;

/// What a recovery adds to the revision, unless an archive has much higher revisions.
pub const DEFAULT_BUMP: i64 = 1_000_000_000;

/// Returns the amount to add to `revision`, so that it exceeds every revision of `timelines` by a
/// margin for writes that were never uploaded.
///
/// The result is a multiple of [`DEFAULT_BUMP`]. It therefore stays the same while a running cluster
/// extends the archive, and members that are restored separately agree on it.
#[must_use]
pub fn bump_above(timelines: &[Timeline], revision: i64) -> i64 {
    let highest = timelines.iter().filter_map(Timeline::highest_revision).max().unwrap_or_default();
    let needed = highest.saturating_sub(revision).max(0) + DEFAULT_BUMP / 2;
    (needed / DEFAULT_BUMP + 1) * DEFAULT_BUMP
}

/// Returns the bump of the cluster that the restore `restore_id` has founded, if that cluster still
/// waits for all of `nodes`. Any other restore founds another cluster, even with the same arguments.
pub(crate) fn awaited_bump(timelines: &[Timeline], restore_id: u64, nodes: u64) -> Option<i64> {
    let founded = timelines.iter().filter_map(|timeline| {
        let origin = timeline.origin.as_ref().filter(|it| it.restore_id == restore_id)?;
        Some((origin.bump, timeline.head.as_ref()?.census?.unstarted))
    });
    let (bump, unstarted) = founded.max_by_key(|(bump, _)| *bump)?;
    (nodes != 0 && unstarted & nodes == nodes).then_some(bump)
}

/// Whether `timeline` may be no true successor of `earlier`: both clusters ran at the same time, as in
/// a drill, or the members have lost their data and started empty.
fn may_have_replaced(timeline: &Timeline, earlier: &Timeline) -> bool {
    if timeline.ran_beside(earlier) {
        return true;
    }
    let start = match &timeline.origin {
        Some(origin) if origin.kind != i32::from(Kind::New) => return false,
        Some(origin) => Some(origin.revision),
        None => timeline.ranges.first().map(|it| it.first.revision),
    };
    start.zip(earlier.ranges.last()).is_some_and(|(start, range)| start < range.last.revision)
}

/// Selects the only timeline that can be meant. The newest one is not a safe default, because members
/// that restart on empty disks also create one.
pub(super) fn choose(
    mut timelines: Vec<Timeline>,
    target: Target,
) -> Result<Timeline, ArchiveError> {
    let is_meant = |timeline: &Timeline| {
        let has_ended = timeline.ranges.last().is_some_and(|it| target.compare(it.last).is_gt());
        // Its last state may be what the caller expects at that time.
        let was_replaced = matches!(target, Target::Time(_))
            && has_ended
            && timelines.iter().any(|it| it.may_contain(target) && may_have_replaced(it, timeline));
        timeline.may_contain(target) || was_replaced
    };
    let meant: Vec<String> =
        timelines.iter().filter(|it| is_meant(it)).map(|it| it.name.clone()).collect();
    timelines.retain(|it| meant.is_empty() || meant.contains(&it.name));
    match <[Timeline; 1]>::try_from(timelines) {
        Ok([timeline]) => Ok(timeline),
        Err(timelines) => {
            Err(ArchiveError::Timeline(timelines.into_iter().map(|it| it.name).collect()))
        }
    }
}

/// The timelines that lead from a restore point to a later cluster.
#[derive(Clone, Debug)]
pub struct Descent {
    /// Oldest first. It starts with the timeline of the point, and has at least one more.
    timelines: Vec<Timeline>,
}

/// The revision at which a timeline starts.
fn start_of(timeline: &Timeline) -> i64 {
    let first = || timeline.ranges.first().map_or(1, |it| it.first.revision);
    timeline.origin.as_ref().map_or_else(first, super::origin::Origin::start)
}

impl Descent {
    /// Returns the revision at which the last timeline starts.
    #[must_use]
    pub fn start(&self) -> i64 {
        self.timelines.last().map_or(1, start_of)
    }
}

impl Archive {
    /// Follows the parents of the timeline `last` back to that of `point`. Returns `None` if they do not
    /// lead there. A timeline without a recorded origin is assumed to continue that of `point`.
    ///
    /// # Errors
    ///
    /// Fails if the archive is unreachable.
    pub async fn descent(
        &self,
        point: &RestorePoint,
        last: &str,
    ) -> Result<Option<Descent>, ArchiveError> {
        let mut all = self.timelines(None).await?;
        let mut timelines = Vec::new();
        let mut name = last.to_owned();
        while let Some(at) = all.iter().position(|it| it.name == name) {
            let timeline = all.swap_remove(at);
            let parent = timeline.origin.as_ref().map_or(point.timeline(), |it| &it.parent);
            let parent = parent.to_owned();
            timelines.insert(0, timeline);
            if name == point.timeline() {
                return Ok((1 < timelines.len()).then_some(Descent { timelines }));
            }
            name = parent;
        }
        Ok(None)
    }

    /// Passes the puts and deletions of a descent to `each`: from `revisions.start` of its first
    /// timeline to just before `revisions.end` of its last one. Returns the revisions that the archive
    /// lacks, in order.
    ///
    /// # Errors
    ///
    /// Fails if a request to the archive fails.
    pub async fn events_along(
        &self,
        descent: &Descent,
        revisions: Range<i64>,
        on_progress: &mut OnProgress<'_>,
        each: &mut dyn FnMut(&KeyValue),
    ) -> Result<Vec<Range<i64>>, ArchiveError> {
        let mut missing = Vec::new();
        for (at, timeline) in descent.timelines.iter().enumerate() {
            let first = if at == 0 { revisions.start } else { start_of(timeline) + 1 };
            let end = descent.timelines.get(at + 1).map_or(revisions.end, |child| {
                let last = timeline.ranges.last().map_or(0, |it| it.last.revision);
                1 + match &child.origin {
                    Some(origin) if origin.kind() == Kind::Archive => origin.revision,
                    // A rebuild knows only a lower bound of the revisions that it has kept.
                    Some(origin) => origin.revision.max(last),
                    None => last,
                }
            });
            let changes = Changes::from_revision(timeline, first);
            missing.extend(self.events(&changes, first..end, on_progress, each).await?);
        }
        Ok(missing)
    }
}
