//! Verifies the history of an exact import, from which watches resume after the cutover.
//!
//! Equal keys do not prove it: a later write hides a lost event. The destination hashes the events
//! that it has stored, and a second watch hashes the same revisions at the source.

use kontiki_server::{HistoryHash, proto::etcdserverpb as pb};

use super::{Copy, Stop, exact::Importer, watch::Follower};

/// The maximum number of revisions per comparison, so that a request does not time out.
const REVISIONS_MAX: i64 = 10_000;

/// Hashes the events of a watch, from revision `first` through `last`.
pub(super) struct Recorder {
    pub(super) first: i64,
    last: i64,
    hash: HistoryHash,
}

impl Recorder {
    /// Discards the events so far, because the watch starts again.
    pub(super) fn restart(&mut self) {
        self.hash = HistoryHash::default();
    }

    pub(super) fn add(&mut self, response: &pb::WatchResponse) {
        let events = response.events.iter().filter_map(|event| event.kv.as_ref());
        events.filter(|event| event.mod_revision <= self.last).for_each(|it| self.hash.add(it));
    }
}

impl Copy {
    /// Compares the revisions from `next` through `last` that neither cluster has compacted, and
    /// advances `next`.
    pub(super) async fn verify_history(
        &self,
        importer: &Importer,
        next: &mut i64,
        last: i64,
    ) -> Result<(), Stop> {
        while *next <= last {
            let end = last.min(next.saturating_add(REVISIONS_MAX));
            let (first, imported) = importer.hash_history(*next, end).await?;
            if end < first {
                *next = first;
                continue;
            }
            let recorder = Recorder { first, last: end, hash: HistoryHash::default() };
            let mut reader = Follower::recording(self, recorder);
            match Box::pin(reader.reach(end)).await {
                Ok(()) => {
                    if reader.into_recorder().is_none_or(|it| it.hash.finish() != imported) {
                        return Err(Stop::OTHER_HISTORY);
                    }
                    *next = end + 1;
                }
                Err(Stop::Behind(_)) => {
                    let compacted = reader.compact_revision().max(first);
                    self.progress.print_line(&format!(
                        "The history up to revision {compacted} is not verified, because the \
                         source has compacted it."
                    ));
                    *next = compacted + 1;
                }
                Err(failed) => return Err(failed),
            }
        }
        Ok(())
    }
}
