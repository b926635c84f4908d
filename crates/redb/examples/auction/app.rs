//! The auction's commands, queries and migrations.

use std::task::Poll;

use kontiki::{
    Context,
    db::{Protocol, Transactional},
};
use kontiki_redb::{
    Abort, Redb, Table,
    redb::{Error, ReadTransaction, ReadableTable as _, TableDefinition, WriteTransaction},
};
use serde::{Deserialize, Serialize};

/// The accepted bids by their number. This table is also the feed.
const BIDS: TableDefinition<'_, u64, (&str, u64)> = TableDefinition::new("bids");

/// The number of bids of each bidder, since version 2.
const COUNTS: TableDefinition<'_, &str, u64> = TableDefinition::new("counts");

pub(crate) const TABLES: &[&dyn Table] = &[&BIDS, &COUNTS];

/// Bounds the size of an answer.
const PAGE_BIDS: usize = 100;

/// The application at release `RELEASE`. A real program would only contain its latest release.
pub(crate) struct Auction<const RELEASE: u32>;

#[derive(Serialize, Deserialize)]
pub(crate) struct Bid {
    pub(crate) bidder: String,
    pub(crate) cents: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Receipt {
    Accepted { number: u64 },
    TooLow { highest: u64 },
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Query {
    /// Waits for the bids after this number.
    BidsAfter(u64),
    /// Added in version 2.
    Counts,
}

/// A bid's number or a bidder's count, and a description.
pub(crate) type Line = (u64, String);

impl<const RELEASE: u32> Protocol for Auction<RELEASE> {
    type Command = Bid;
    type Response = Receipt;
    type Query = Query;
    type Answer = Vec<Line>;

    const VERSION: u32 = RELEASE;

    fn version_of_query(query: &Query) -> u32 {
        match query {
            Query::BidsAfter(_) => 1,
            Query::Counts => 2,
        }
    }
}

impl<const RELEASE: u32> Transactional<Redb> for Auction<RELEASE> {
    fn migrate(tx: &WriteTransaction, version: u32) -> Result<(), Abort> {
        let bids = tx.open_table(BIDS)?; // opening a table creates it
        if version == 2 {
            tx.open_table(COUNTS)?;
            for bid in bids.iter()? {
                count(tx, bid?.1.value().0)?;
            }
        }
        Ok(())
    }

    fn apply(
        tx: &WriteTransaction,
        bid: Bid,
        context: &Context,
    ) -> Result<Receipt, Abort<Receipt>> {
        let mut bids = tx.open_table(BIDS)?;
        let (last, highest) = bids.last()?.map_or((0, 0), |(key, it)| (key.value(), it.value().1));
        if bid.cents <= highest {
            return Ok(Receipt::TooLow { highest });
        }
        bids.insert(last + 1, (&*bid.bidder, bid.cents))?;
        // Until every member runs release 2, the table does not exist.
        if 2 <= context.version {
            count(tx, &bid.bidder)?;
        }
        Ok(Receipt::Accepted { number: last + 1 })
    }

    fn query(db: &ReadTransaction, query: &Query, _: u32) -> Result<Poll<Vec<Line>>, Abort> {
        let mut lines = Vec::new();
        match *query {
            Query::BidsAfter(cursor) => {
                for row in db.open_table(BIDS)?.range(cursor.saturating_add(1)..)?.take(PAGE_BIDS) {
                    let (number, bid) = row?;
                    let (bidder, cents) = bid.value();
                    lines.push((number.value(), format!("{bidder} bids {cents}")));
                }
                if lines.is_empty() {
                    return Ok(Poll::Pending);
                }
            }
            Query::Counts => {
                for row in db.open_table(COUNTS)?.iter()? {
                    let (bidder, count) = row?;
                    lines.push((count.value(), bidder.value().to_owned()));
                }
            }
        }
        Ok(Poll::Ready(lines))
    }
}

fn count(tx: &WriteTransaction, bidder: &str) -> Result<(), Error> {
    let mut counts = tx.open_table(COUNTS)?;
    let count = counts.get(bidder)?.map_or(0, |it| it.value());
    counts.insert(bidder, count + 1)?;
    Ok(())
}
