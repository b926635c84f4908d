//! Reads a sorted range with a limit, in memory that follows the limit instead of the range.
//!
//! A first pass keeps only the keys that sort first so far. A second pass picks their rows.

use std::{cmp::Reverse, collections::BinaryHeap, ops::Bound};

use bytes::Bytes;

use super::{ROW_BYTES, STEP_BYTES, Selection};
use crate::{
    api::{
        range_end::Bounds,
        request::{SortOrder, SortTarget},
    },
    error::Fatal,
    index::{Hit, key::Key},
    mvcc::state::{State, complete},
};

/// The field by which a key is sorted.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Field {
    Number(i64),
    Value(Bytes),
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Ascending(Field),
    Descending(Reverse<Field>),
}

/// Candidates have the order of the response, in which ties are in key order.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    rank: Rank,
    key: Key,
    /// The memory of this candidate.
    bytes: usize,
}

/// The progress of both passes.
#[derive(Debug, Default)]
pub(super) struct Ranking {
    /// The candidate that sorts last is at the top.
    candidates: BinaryHeap<Candidate>,
    candidate_bytes: usize,
    /// The size of all matching rows.
    matched_bytes: usize,
    /// After the first pass, the candidates that remain to be picked.
    chosen: Option<std::vec::IntoIter<Candidate>>,
}

impl Ranking {
    /// Keeps a key if it is among the first `limit`. Keys must be offered in ascending order.
    fn offer(&mut self, key: &[u8], field: Field, order: SortOrder, limit: usize) {
        let value_bytes = if let Field::Value(value) = &field { value.len() } else { 0 };
        let rank = match order {
            SortOrder::Descend => Rank::Descending(Reverse(field)),
            SortOrder::None | SortOrder::Ascend | SortOrder::Unknown => Rank::Ascending(field),
        };
        if self.candidates.len() == limit {
            if self.candidates.peek().is_some_and(|last| last.rank <= rank) {
                return;
            }
            self.candidate_bytes -= self.candidates.pop().map_or(0, |last| last.bytes);
        }
        let bytes = ROW_BYTES + key.len() + value_bytes;
        self.candidate_bytes += bytes;
        self.candidates.push(Candidate { rank, key: key.into(), bytes });
    }
}

impl Selection<'_> {
    /// Whether the whole range is sorted, and the limit applied afterwards.
    pub(super) fn is_ranked(&self) -> bool {
        self.limit() != usize::MAX && self.picked_max() == usize::MAX && !self.request.count_only
    }

    /// Whether the index lacks the sorted field even if nothing is written during the read.
    pub(crate) fn may_rank_from_files(&self) -> bool {
        let needs_record = match self.request.sort_target {
            SortTarget::Value => true,
            SortTarget::Create | SortTarget::Version => self.at < self.current,
            SortTarget::Key | SortTarget::Mod | SortTarget::Unknown => false,
        };
        needs_record && self.is_ranked()
    }

    /// Like [`advance`](Self::advance), for a range that [is ranked](Self::is_ranked).
    pub(super) fn advance_ranked(
        &mut self,
        state: &State,
        bounds: Bounds<'_>,
        keys_max: usize,
    ) -> Result<bool, Fatal> {
        let mut ranking = self.ranking.take().unwrap_or_default();
        if ranking.chosen.is_none() && self.rank(&mut ranking, state, bounds, keys_max)? {
            if self.is_over_limit {
                // The rows of the result are unknown. The minimum bounds the number of retries.
                let average = ranking.matched_bytes.div_ceil(self.matched);
                let least = ranking.candidate_bytes + ranking.candidate_bytes / 4;
                self.needed =
                    average.saturating_mul(self.limit()).max(least).min(ranking.matched_bytes);
                return Ok(true);
            }
            let chosen = std::mem::take(&mut ranking.candidates).into_sorted_vec();
            self.expect(chosen.len());
            ranking.chosen = Some(chosen.into_iter());
        }
        if let Some(chosen) = &mut ranking.chosen {
            self.pick_chosen(chosen.take(keys_max), state)?;
            if chosen.as_slice().is_empty() {
                return Ok(true);
            }
        }
        self.ranking = Some(ranking);
        Ok(false)
    }

    /// Runs a step of the first pass. Returns whether it was the last.
    fn rank(
        &mut self,
        ranking: &mut Ranking,
        state: &State,
        (first, end): Bounds<'_>,
        keys_max: usize,
    ) -> Result<bool, Fatal> {
        let cursor = self.cursor.take();
        let keys = state.index.between((cursor.as_deref().map_or(first, Bound::Excluded), end));
        let enough = self.copied + STEP_BYTES;
        let mut scratch = Vec::new();
        for (visited, (key, entry)) in (1..).zip(keys) {
            let key = key.load(&mut scratch);
            if let Some(hit) = self.visible(entry) {
                self.count += 1;
                if self.passes(key, hit, state)? {
                    self.rank_key(ranking, key, hit, state)?;
                }
            }
            if visited == keys_max || enough <= self.copied {
                self.cursor = Some(key.into());
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn rank_key(
        &mut self,
        ranking: &mut Ranking,
        key: &[u8],
        hit: Hit<'_>,
        state: &State,
    ) -> Result<(), Fatal> {
        self.matched += 1;
        ranking.matched_bytes += self.row_bytes(key, hit);
        if !self.is_over_limit {
            let field = self.field(key, hit, state)?;
            ranking.offer(key, field, self.request.sort_order, self.limit());
            // A few candidates always fit, so that the size of a small result is exact.
            self.is_over_limit = self.bounds.bytes_max.max(STEP_BYTES) < ranking.candidate_bytes;
        }
        Ok(())
    }

    fn field(&mut self, key: &[u8], hit: Hit<'_>, state: &State) -> Result<Field, Fatal> {
        let target = self.request.sort_target;
        let mut record = || {
            // A read from a file ends the step, so that a writer waits for at most one.
            self.copied += hit.value.map_or(STEP_BYTES, |_| hit.location.value_len_max(key));
            complete(&state.tail, &state.segments, key, hit)
        };
        Ok(match (target, hit.newest) {
            (SortTarget::Key | SortTarget::Unknown, _) => Field::Number(0),
            (SortTarget::Mod, _) => Field::Number(hit.at.main),
            (SortTarget::Create, Some(newest)) => Field::Number(newest.create_revision),
            (SortTarget::Version, Some(newest)) => Field::Number(newest.version),
            (SortTarget::Create, None) => Field::Number(record()?.create_revision),
            (SortTarget::Version, None) => Field::Number(record()?.version),
            (SortTarget::Value, _) => Field::Value(record()?.value),
        })
    }

    /// Runs a step of the second pass.
    fn pick_chosen(
        &mut self,
        chosen: impl Iterator<Item = Candidate>,
        state: &State,
    ) -> Result<(), Fatal> {
        let enough = self.copied + STEP_BYTES;
        for Candidate { key, .. } in chosen {
            // The version is gone only if its pin was released, which fails the read afterwards.
            let Some(hit) = state.index.get(&key).and_then(|entry| self.visible(entry)) else {
                continue;
            };
            self.picked += 1;
            if self.has_capacity(&key, hit) {
                self.pick(&key, hit, state)?;
            }
            if enough <= self.copied {
                break;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        PutRequest, RangeRequest, ReadBounds, Request, SortOrder, SortTarget, Store, StoreError,
        StoreOptions,
    };

    #[test]
    fn a_sorted_range_with_a_limit_needs_only_the_memory_of_its_result() {
        let options = StoreOptions {
            background: false,
            value_cache_bytes: 50_000,
            ..StoreOptions::default()
        };
        let store = Store::in_memory(options).unwrap();
        let mut rng = fastrand::Rng::with_seed(1);
        for index in 1..=8_000 {
            let key = format!("k{}", rng.u32(..5_000)).into();
            let value = rng.u32(..1_000).to_string().repeat(20).into();
            let put = Request::Put(PutRequest { key, value, ..PutRequest::default() });
            store.apply(&[(index, 1, put)], (index, 1)).unwrap();
        }
        store.flush().unwrap();
        let within = |bytes_max| ReadBounds { bytes_max, ..ReadBounds::NONE };
        for sort_target in
            [SortTarget::Mod, SortTarget::Create, SortTarget::Version, SortTarget::Value]
        {
            for (sort_order, revision) in
                [(SortOrder::Ascend, 0), (SortOrder::Descend, 0), (SortOrder::Descend, 6_000)]
            {
                let request = |limit| RangeRequest {
                    key: "k".into(),
                    range_end: "l".into(),
                    limit,
                    revision,
                    sort_target,
                    sort_order,
                    ..RangeRequest::default()
                };
                let all = store.range(&request(0)).unwrap();
                let few = store.range_within(&request(3), within(2_000)).unwrap();
                assert_eq!((&few.kvs[..], few.count, few.more), (&all.kvs[..3], all.count, true));
                let refused = store.range_within(&request(2_000), within(2_000));
                let Err(StoreError::NeedsRoom { bytes }) = refused else { panic!("{refused:?}") };
                assert!(bytes < 700_000, "{bytes} bytes");
                let many = store.range_within(&request(2_000), within(bytes + bytes / 8));
                assert_eq!(many.unwrap().kvs, all.kvs[..2_000]);
            }
        }
    }
}
