//! Creates keys at the destination in the order of their creation at the source.
//!
//! Locks and elections rank their keys by create revision. Keys with different create revisions
//! therefore need separate transactions, one after the other.

use kontiki_server::proto::mvccpb::KeyValue;

use super::{Copy, batch::Batch, spool::Spool, writer::Change};
use crate::failure::Failure;

/// A source key, and how it compares with the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    created: i64,
    /// The create revision at the destination, or 0 if the key is missing there.
    created_here: i64,
    is_different: bool,
}

impl Rank {
    pub(super) fn of(source: &KeyValue, created_here: i64, is_different: bool) -> Self {
        Self { created: source.create_revision, created_here, is_different }
    }
}

/// The position of the first key that is missing or out of order, rounded down to the keys that
/// were created with it. All keys from there on must be created again. `ranks` are sorted.
fn first_misplaced(ranks: impl Iterator<Item = Rank>) -> usize {
    let (mut group, mut start, mut floor, mut highest, mut count) = (0, 0, 0, 0, 0);
    for rank in ranks {
        if rank.created != group {
            (group, start, floor) = (rank.created, count, highest);
        }
        if rank.created_here <= floor {
            return start;
        }
        (highest, count) = (highest.max(rank.created_here), count + 1);
    }
    count
}

impl Copy {
    /// Writes the keys that differ or are out of order. Returns the number of keys that were
    /// written only because of their order.
    pub(super) async fn write_in_order(
        &self,
        mut spool: Spool<Rank>,
        ops_max: usize,
    ) -> Result<u64, Failure> {
        spool.sort()?;
        let misplaced = first_misplaced(spool.keys());
        let mut batch = Batch::new(ops_max);
        let mut reordered = 0;
        for (position, rank) in spool.keys().enumerate().skip(misplaced) {
            if rank.created_here != 0 {
                reordered += u64::from(!rank.is_different);
                let delete =
                    Change { key: self.renamed(&spool.read(position)?.key), put: None, created: 0 };
                self.write_batch(batch.add(delete, 0)).await?;
            }
        }
        self.write_batch(Some(batch.take())).await?;
        self.progress.begin("writing", i64::try_from(spool.keys().count()).unwrap_or(i64::MAX));
        for (position, rank) in spool.keys().enumerate() {
            if rank.is_different || misplaced <= position {
                let created = if misplaced <= position { rank.created } else { 0 };
                let put = Change { created, ..self.change(spool.read(position)?) };
                self.write_batch(batch.add(put, rank.created)).await?;
            }
            self.progress.add(1);
        }
        self.write_batch(Some(batch.take())).await?;
        Ok(reordered)
    }

    async fn write_batch(&self, changes: Option<Vec<Change>>) -> Result<(), Failure> {
        match changes {
            Some(changes) if !changes.is_empty() => self.writer.apply(changes).await,
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_missing_or_out_of_order_key_is_found() {
        for (pairs, expected) in [
            (&[(2, 5), (3, 6), (3, 7), (4, 9)][..], 4),
            (&[(2, 5), (3, 5)], 1),
            (&[(2, 6), (3, 5), (4, 9)], 1),
            (&[(2, 5), (3, 0), (3, 7), (4, 9)], 1),
            (&[(2, 5), (2, 8), (3, 7)], 2),
            (&[(2, 0), (3, 5)], 0),
        ] {
            let rank =
                |&(created, created_here)| Rank { created, created_here, is_different: false };
            assert_eq!(first_misplaced(pairs.iter().map(rank)), expected, "{pairs:?}");
        }
    }
}
