//! Identifies an entry that hangs a database, stops it, or kills its process.
//!
//! A batch does not show which of its entries is at fault. Such an entry is in the log at the next
//! start, and is not applied. The node therefore replays those entries one at a time, and logs each
//! before it runs. Entries that arrive after the start are applied in batches as usual.

use kontiki_raft::{Apply, Index};

use super::ApplyJob;
use crate::{error::ENTRY_PROCEDURE, node_logic::RequestId};

/// Bounds the messages and the delay of a node that rebuilds its database from a long log. The
/// replayed entries stay applied, so that each further start gets closer to a faulty one.
const ENTRIES_MAX: u64 = 50_000;

#[derive(Debug)]
pub(crate) struct TracedReplay {
    first: Index,
    /// Less than `first` if there is nothing to replay.
    last: Index,
}

impl TracedReplay {
    /// Traces the entries after `applied`, up to `last`.
    pub(crate) fn new(applied: Index, last: Index) -> Self {
        let last = last.min(Index(applied.get().saturating_add(ENTRIES_MAX)));
        Self { first: applied.next(), last }
    }

    /// Submits a job of its own for each traced entry of `what`, and one for the remainder.
    #[inline]
    pub(crate) fn split<S>(
        &self,
        what: Apply,
        mut waiters: Vec<(Index, RequestId)>,
        mut submit: impl FnMut(ApplyJob<S>),
    ) {
        let mut submit_traced = |index: Index, what| {
            let count = waiters.partition_point(|(awaited, _)| *awaited <= index);
            submit(self.announce(index));
            submit(ApplyJob::Apply { what, waiters: waiters.drain(..count).collect() });
            if index == self.last {
                submit(ApplyJob::Announce(
                    index,
                    Box::new(move |_| {
                        tracing::info!(%index, "finished replaying single entries");
                    }),
                ));
            }
        };
        let remainder = match what {
            Apply::Entries(mut entries)
                if entries.first().is_some_and(|entry| entry.id.index <= self.last) =>
            {
                let count = entries.partition_point(|entry| entry.id.index <= self.last);
                for entry in entries.drain(..count) {
                    submit_traced(entry.id.index, Apply::Entries(vec![entry]));
                }
                (!entries.is_empty()).then_some(Apply::Entries(entries))
            }
            Apply::Stored(range) if *range.start() <= self.last => {
                let (first, last) = range.into_inner();
                for index in (first.get()..=last.min(self.last).get()).map(Index) {
                    submit_traced(index, Apply::Stored(index..=index));
                }
                (self.last < last).then(|| Apply::Stored(self.last.next()..=last))
            }
            what => Some(what),
        };
        if let Some(what) = remainder {
            submit(ApplyJob::Apply { what, waiters });
        }
    }

    /// The job ends the previous batch, and runs on the state machine's thread just before the entry.
    fn announce<S>(&self, index: Index) -> ApplyJob<S> {
        let Self { first, last } = *self;
        ApplyJob::Announce(
            index,
            Box::new(move |command| {
                if index == first {
                    // Every restart logs this, so it names no procedure.
                    tracing::info!(
                        %first, %last,
                        "replaying entries one at a time; if the process ends without an error, the \
                         last of these messages names the entry",
                    );
                }
                tracing::info!(%index, command, "replaying an entry");
            }),
        )
    }

    /// Logs that the state machine is stuck in, or has failed at, an entry after `applied` and up to
    /// `upto`.
    pub(crate) fn report_suspects(&self, applied: Index, upto: Index) {
        let first = applied.next();
        if first <= self.last || first == upto {
            tracing::warn!(
                index = %first,
                "this entry has failed or has not finished; if it does so on every member, see \
                 {ENTRY_PROCEDURE}",
            );
        } else {
            tracing::warn!(
                %first, last = %upto,
                "one of these entries has failed or has not finished, and a restart logs which; if \
                 it does so on every member, see {ENTRY_PROCEDURE}",
            );
        }
    }
}
