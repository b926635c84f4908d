//! The in-memory index of every group's log. The writer and recovery update it with the same code.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::{Range, RangeInclusive},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use kontiki_raft::{Entry, EntryId, HardState, Index, Membership, NodeId, Payload, Recovered};

use super::{
    GroupId, ReplicaSpec,
    section::{Head, PayloadLocation, Run, Section},
};
use crate::{record::Start, segment::Segment};

/// The approximate size of a checkpoint without entries.
const EMPTY_GROUP_BYTES: u64 = 256;

/// An upper bound of the size of a section without its entries, including its two listings.
const SECTION_BYTES: u64 = 96;

/// The index, shared between the writer and readers. It is never locked during I/O.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedIndex(Arc<Mutex<LogIndex>>);

impl SharedIndex {
    pub(super) fn lock(&self) -> MutexGuard<'_, LogIndex> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Default)]
pub(super) struct LogIndex {
    groups: BTreeMap<GroupId, GroupLog>,
    /// Each segment with its file size.
    pub(super) segments: BTreeMap<u32, (Arc<Segment>, u64)>,
    /// The number of the last rewritten segment, or 0.
    pub(super) rewritten_upto: u32,
    /// The oldest segment that each group needs.
    pins: BTreeSet<(u32, GroupId)>,
    live_bytes: u64,
}

impl LogIndex {
    pub(super) fn get(&self, group: GroupId) -> Option<&GroupLog> {
        self.groups.get(&group)
    }

    pub(super) fn groups(&self) -> &BTreeMap<GroupId, GroupLog> {
        &self.groups
    }

    pub(super) fn pins(&self) -> &BTreeSet<(u32, GroupId)> {
        &self.pins
    }

    /// The groups that need `segment` or an older one.
    pub(super) fn pinning(&self, segment: u32) -> impl Iterator<Item = (GroupId, &GroupLog)> {
        let pins = self.pins.range(..=(segment, GroupId(u64::MAX)));
        pins.map(|(_, group)| (*group, &self.groups[group]))
    }

    /// The size of all segment files.
    pub(super) fn file_bytes(&self) -> u64 {
        self.segments.values().map(|(_, bytes)| bytes).sum()
    }

    /// An upper bound of the size of the sections that a copy of the entries in `segment` needs.
    pub(super) fn live_bytes_in(&self, segment: u32) -> u64 {
        let runs = self
            .pinning(segment)
            .flat_map(|(_, it)| it.runs.range(it.runs_in(&(segment..=segment))));
        runs.map(|run| u64::from(run.len) + SECTION_BYTES).sum()
    }

    /// The total size of the live data of all groups.
    pub(super) fn live_bytes(&self) -> u64 {
        self.live_bytes + EMPTY_GROUP_BYTES * self.groups.len() as u64
    }

    pub(super) fn insert(&mut self, spec: &ReplicaSpec) {
        self.remove(spec.group);
        let log = GroupLog::new(spec);
        self.pins.insert((log.pin(), spec.group));
        self.groups.insert(spec.group, log);
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        if let Some(log) = self.groups.remove(&group) {
            self.pins.remove(&(log.pin(), group));
            self.live_bytes -= log.bytes;
        }
    }

    /// Updates a group's log, if the group exists.
    pub(super) fn update(&mut self, group: GroupId, change: impl FnOnce(&mut GroupLog)) {
        let Some(log) = self.groups.get_mut(&group) else { return };
        let (pin, bytes) = (log.pin(), log.bytes);
        change(log);
        self.live_bytes = self.live_bytes - bytes + log.bytes;
        if pin != log.pin() {
            self.pins.remove(&(pin, group));
            self.pins.insert((log.pin(), group));
        }
    }

    pub(super) fn update_all(&mut self, change: impl Fn(&mut GroupLog)) {
        for group in self.groups.keys().copied().collect::<Vec<_>>() {
            self.update(group, &change);
        }
    }
}

/// One replica's log. During recovery, the runs may have gaps.
#[derive(Debug)]
pub(super) struct GroupLog {
    pub(super) node: NodeId,
    hard_state: HardState,
    damaged: Option<RangeInclusive<Index>>,
    pub(super) start: Start,
    /// The segment that holds `start`, or 0 if none does.
    pub(super) start_segment: u32,
    /// The first run may include entries that were purged.
    pub(super) runs: VecDeque<Run>,
    /// The memberships after `start`.
    memberships: Vec<(EntryId, Arc<Membership>)>,
    /// The index of the next entry.
    pub(super) next: Index,
    /// The size of `runs` on disk.
    pub(super) bytes: u64,
    /// Whether the latest section may be lost, so that the hard state is unknown.
    is_uncertain: bool,
    /// Whether a rewritten segment was replayed, and no later section has recorded the log start
    /// yet.
    awaits_start: bool,
    /// The first entry that a reader has found to be corrupt.
    corrupt_at: Option<Index>,
}

impl GroupLog {
    /// Every replica starts with a checkpoint, so the log is uncertain until a section is applied.
    fn new(spec: &ReplicaSpec) -> Self {
        let membership = (EntryId::ZERO, Arc::clone(&spec.genesis));
        Self {
            node: spec.node,
            hard_state: HardState::default(),
            damaged: None,
            start: Start { at: EntryId::ZERO, membership },
            start_segment: 0,
            runs: VecDeque::new(),
            memberships: Vec::new(),
            next: Index(1),
            bytes: 0,
            is_uncertain: true,
            awaits_start: false,
            corrupt_at: None,
        }
    }

    fn pin(&self) -> u32 {
        self.runs.front().map_or(u32::MAX, |run| run.location.segment).min(self.start_segment)
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.damaged.is_some()
    }

    /// The recorded commit index.
    pub(super) fn commit(&self) -> Index {
        self.hard_state.commit
    }

    /// Whether `entries` are committed as soon as they are durable, because this replica has been the
    /// only voter since its commit index. No other node can then have been elected.
    pub(super) fn commits_alone(&self, entries: &[&Entry]) -> bool {
        let is_alone = |membership: &Membership| membership.is_lone_voter(self.node);
        let known = || std::iter::once(&self.start.membership).chain(&self.memberships);
        let committed = self.memberships.partition_point(|(at, _)| at.index <= self.commit());
        !self.is_damaged()
            && known().skip(committed).all(|(_, membership)| is_alone(membership))
            && entries.iter().all(|entry| match &entry.payload {
                Payload::Membership(membership) => is_alone(membership),
                _ => true,
            })
    }

    /// The positions in `runs` of the runs that lie in `segments`.
    fn runs_in(&self, segments: &RangeInclusive<u32>) -> Range<usize> {
        let first = self.runs.partition_point(|run| run.location.segment < *segments.start());
        first..self.runs.partition_point(|run| run.location.segment <= *segments.end())
    }

    /// The entries that lie in `segments` and are not purged.
    pub(super) fn entries_in(
        &self,
        segments: &RangeInclusive<u32>,
    ) -> Option<RangeInclusive<Index>> {
        let runs = || self.runs.range(self.runs_in(segments));
        let first = runs().next()?.first.max(self.start.at.index.next());
        Some(first..=runs().next_back()?.end().prev()).filter(|live| !live.is_empty())
    }

    /// Replaces the runs in `segments` with their copies, which may include entries that have been
    /// purged or truncated since.
    pub(super) fn relocate(&mut self, segments: &RangeInclusive<u32>, copies: Vec<Run>) {
        let (live, at) = (self.entries_in(segments), self.runs_in(segments));
        let mut later = self.runs.split_off(at.end);
        self.bytes -= self.runs.drain(at.start..).map(|run| u64::from(run.len)).sum::<u64>();
        let Some((first, last)) = live.map(RangeInclusive::into_inner) else {
            return self.runs.append(&mut later);
        };
        for mut run in copies.into_iter().filter(|run| first < run.end() && run.first <= last) {
            run.truncate(last.next());
            self.bytes += u64::from(run.len);
            self.runs.push_back(run);
        }
        self.runs.append(&mut later);
    }

    /// Returns the head of a no-op section.
    pub(super) fn head(&self) -> Head {
        let Self { node, hard_state, next: first, .. } = *self;
        let damaged = self.damaged.clone();
        Head { node, hard_state, damaged, is_checkpoint: false, start: None, first }
    }

    /// Applies the section at `location`. Sections of an earlier replica of the group are ignored.
    pub(super) fn apply(&mut self, section: Section, location: PayloadLocation) {
        let Section { head, runs, memberships } = section;
        if head.node != self.node {
            return;
        }
        self.truncate(if head.is_checkpoint { Index::ZERO } else { head.first });
        self.next = runs.last().map_or(head.first, Run::end);
        for run in runs {
            self.bytes += u64::from(run.len);
            self.runs.push_back(run.in_section_at(location));
        }
        self.memberships.extend(memberships);
        if let Some(start) = head.start {
            while let Some(run) = self.runs.pop_front_if(|run| run.end() <= start.at.index.next()) {
                self.bytes -= u64::from(run.len);
            }
            self.runs.shrink_to(2 * self.runs.len());
            self.memberships.retain(|(at, _)| start.at.index < at.index);
            (self.start, self.start_segment, self.awaits_start) = (start, location.segment, false);
        }
        (self.hard_state, self.damaged, self.is_uncertain) = (head.hard_state, head.damaged, false);
    }

    /// Records that a section of this group is lost. It may have replaced any uncommitted entry.
    pub(super) fn lose_section(&mut self) {
        self.truncate(self.hard_state.commit.max(self.start.at.index).next());
        self.is_uncertain = true;
    }

    /// Records that a rewritten segment was replayed. It may have held a checkpoint that replaced
    /// older entries, which only a later section with the log start reveals.
    pub(super) fn mark_rewritten(&mut self) {
        self.awaits_start = !self.runs.is_empty();
    }

    pub(super) fn mark_corrupt(&mut self, at: Index) {
        self.corrupt_at = Some(self.corrupt_at.map_or(at, |known| known.min(at)));
    }

    /// Truncates the log at the first corrupt entry. The replica must not be running.
    pub(super) fn drop_corrupt(&mut self) {
        if let Some(at) = self.corrupt_at.take().filter(|&at| self.start.at.index < at) {
            self.truncate(at);
            self.finish_recovery();
        }
    }

    /// Truncates the log at the first missing entry, and marks it as corrupt if any data is lost.
    pub(super) fn finish_recovery(&mut self) {
        if std::mem::take(&mut self.awaits_start) {
            self.truncate(Index::ZERO);
        }
        let mut end = self.start.at.index.next();
        for run in &self.runs {
            if end < run.first {
                break;
            }
            end = run.end();
        }
        if end < self.next || self.is_uncertain {
            self.damaged = Some(union(self.damaged.take(), end..=self.next.prev().max(end)));
        }
        self.truncate(end);
        self.next = end;
        self.hard_state.commit = self.hard_state.commit.min(end.prev());
    }

    /// Removes the entries from `from` on.
    fn truncate(&mut self, from: Index) {
        while let Some(run) = self.runs.pop_back_if(|run| from <= run.first) {
            self.bytes -= u64::from(run.len);
        }
        if let Some(run) = self.runs.back_mut() {
            run.truncate(from);
        }
        self.memberships.retain(|(at, _)| at.index < from);
        self.corrupt_at.take_if(|at| from <= *at);
    }

    /// The start of the log after a purge up to `at`.
    pub(super) fn start_at(&self, at: EntryId) -> Start {
        let newest = self.memberships.iter().rfind(|(entry, _)| entry.index <= at.index);
        Start { at, membership: newest.unwrap_or(&self.start.membership).clone() }
    }

    /// Returns the first entry ID and the size of the unpurged part of each run.
    fn live_runs(&self) -> impl Iterator<Item = (EntryId, u64)> {
        let first = self.start.at.index.next();
        let runs = self.runs.iter().filter(move |run| first < run.end());
        runs.map(move |run| {
            (EntryId { index: run.first.max(first), term: run.term }, run.len.into())
        })
    }

    pub(super) fn last(&self) -> EntryId {
        let newest = self.runs.back().filter(|_| self.start.at.index.next() < self.next);
        newest.map_or(self.start.at, |run| EntryId { index: self.next.prev(), term: run.term })
    }

    pub(super) fn recovered(&self) -> Recovered {
        let mut term_runs: Vec<EntryId> = self.live_runs().map(|(first, _)| first).collect();
        term_runs.dedup_by_key(|first| first.term);
        let memberships = std::iter::once(&self.start.membership).chain(&self.memberships);
        // The first checkpoint has term 0, even if the log starts after a backup.
        let term = self.hard_state.term.max(self.start.at.term);
        Recovered {
            hard_state: HardState { term, ..self.hard_state },
            log_start: self.start.at,
            term_runs,
            last: self.last(),
            memberships: memberships.cloned().collect(),
            log_sizes: self.live_runs().map(|(first, bytes)| (first.index, bytes)).collect(),
            damaged: self.damaged.clone(),
            applied: Index::ZERO,
            is_pristine: false,
        }
    }
}

/// The smallest range that contains both ranges.
pub(super) fn union(
    known: Option<RangeInclusive<Index>>,
    new: RangeInclusive<Index>,
) -> RangeInclusive<Index> {
    let Some(known) = known else { return new };
    *known.start().min(new.start())..=*known.end().max(new.end())
}
