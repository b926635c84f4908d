//! Compares both clusters key by key, and optionally writes the differences.

use std::{cmp::Ordering, rc::Rc};

use bytes::Bytes;
use kontiki_server::proto::mvccpb::KeyValue;
use ring::digest::{Context, SHA256};
use tokio::task::JoinSet;

use super::{
    Copy, FENCE, Stop,
    batch::Batch,
    below,
    ordered::Rank,
    pages::Pages,
    spool::Spool,
    writer::{Change, Writer},
};
use crate::failure::Failure;

/// The maximum number of transactions in flight.
const IN_FLIGHT_MAX: usize = 16;

/// The mode of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    Copy,
    Compare,
}

/// The result of a pass.
#[derive(Debug)]
pub(crate) struct Compared {
    /// The source's revision.
    pub(crate) revision: i64,
    /// The number of keys at the source.
    pub(crate) keys: u64,
    /// SHA-256 of the source's keys, values and leases.
    pub(crate) sum: String,
    /// The number of keys that differ, and the first of them.
    pub(crate) different: u64,
    /// How many of them the source does not have.
    pub(crate) surplus: u64,
    pub(crate) first: Option<Bytes>,
}

/// A SHA-256 of pairs.
struct Sum {
    context: Context,
    has_leases: bool,
}

impl Sum {
    /// Length prefixes make the concatenation unambiguous.
    fn add(&mut self, name: &[u8], pair: &KeyValue) {
        let lease = if self.has_leases { pair.lease } else { 0 };
        self.context.update(&(name.len() as u64).to_le_bytes());
        self.context.update(name);
        self.context.update(&(pair.value.len() as u64).to_le_bytes());
        self.context.update(&pair.value);
        self.context.update(&lease.to_le_bytes());
    }

    fn text(self) -> String {
        data_encoding::HEXLOWER.encode(self.context.finish().as_ref())
    }
}

/// Concurrent transactions on disjoint keys.
struct Writes {
    writer: Rc<Writer>,
    batch: Batch,
    under_way: JoinSet<Result<(), Failure>>,
}

impl Writes {
    async fn add(&mut self, change: Change) -> Result<(), Failure> {
        match self.batch.add(change, 0) {
            Some(full) => self.begin(full).await,
            None => Ok(()),
        }
    }

    async fn begin(&mut self, changes: Vec<Change>) -> Result<(), Failure> {
        if IN_FLIGHT_MAX <= self.under_way.len() {
            self.wait().await?;
        }
        let writer = Rc::clone(&self.writer);
        self.under_way.spawn_local(async move { writer.apply(changes).await });
        Ok(())
    }

    async fn wait(&mut self) -> Result<(), Failure> {
        self.under_way.join_next().await.map_or(Ok(()), |done| done.map_err(Failure::new)?)
    }

    async fn finish(mut self) -> Result<(), Failure> {
        let rest = self.batch.take();
        if !rest.is_empty() {
            self.begin(rest).await?;
        }
        while !self.under_way.is_empty() {
            self.wait().await?;
        }
        Ok(())
    }
}

impl Copy {
    /// Compares the source at `revision` (0 is the latest) with the current destination. In copy
    /// mode, also writes the differences.
    pub(crate) async fn pass(
        &self,
        revision: i64,
        task: Task,
        ops_max: usize,
    ) -> Result<Compared, Stop> {
        let of_source = |status| Self::stop(&self.from, &status);
        let of_destination = |status| Self::stop(&self.to, &status);
        // An exact import has no fence.
        let fence =
            |prefix: &[u8]| if self.importer.is_some() { Vec::new() } else { below(prefix, FENCE) };
        let theirs =
            Pages::open(&self.from, &self.scope.from, revision, fence(&self.scope.from)).await;
        let mut theirs = theirs.map_err(of_source)?;
        let mut ours = if self.is_additive {
            Pages::none()
        } else {
            Pages::open(&self.to, &self.scope.to, 0, fence(&self.scope.to))
                .await
                .map_err(of_destination)?
        };
        let work = if task == Task::Copy { "copying" } else { "comparing" };
        self.progress.begin(work, theirs.count);

        let has_leases = self.writer.leases.is_some();
        let mut sum = Sum { context: Context::new(&SHA256), has_leases };
        let mut writes = Writes {
            writer: Rc::clone(&self.writer),
            batch: Batch::new(ops_max),
            under_way: JoinSet::new(),
        };
        // A mirror writes in key order, as in etcdctl.
        let mut spool = (task == Task::Copy && !self.is_additive).then(Spool::new).transpose()?;
        let (mut keys, mut different, mut surplus, mut first) = (0, 0, 0, None);
        let mut here = ours.next().await.map_err(of_destination)?;
        let mut there = theirs.next().await.map_err(of_source)?;
        while let Some(order) = self.order(there.as_ref(), here.as_ref()) {
            let (mut source, mut destination) = (None, None);
            if order.is_le() {
                source = std::mem::replace(&mut there, theirs.next().await.map_err(of_source)?);
            }
            if order.is_ge() {
                destination =
                    std::mem::replace(&mut here, ours.next().await.map_err(of_destination)?);
            }
            let change = self.difference(source.as_ref(), destination.as_ref());
            if let Some(pair) = &source {
                sum.add(self.name(pair), pair);
                keys += 1;
                self.progress.add(1);
                if let Some(spool) = &mut spool {
                    let created_here = destination.map_or(0, |pair| pair.create_revision);
                    spool.add(Rank::of(pair, created_here, change.is_some()), pair)?;
                }
            }
            let Some(change) = change else { continue };
            different += 1;
            surplus += u64::from(change.put.is_none());
            first.get_or_insert_with(|| change.key.clone());
            if task == Task::Copy && (spool.is_none() || change.put.is_none()) {
                writes.add(change).await?;
            }
        }
        writes.finish().await?;
        if let Some(spool) = spool {
            different += self.write_in_order(spool, ops_max).await?;
        }
        self.progress.end();
        Ok(Compared { revision: theirs.revision, keys, sum: sum.text(), different, surplus, first })
    }

    /// Compares the next keys of both sides. Returns `None` once both have ended.
    fn order(&self, source: Option<&KeyValue>, destination: Option<&KeyValue>) -> Option<Ordering> {
        match (source, destination) {
            (None, None) => None,
            (Some(_), None) => Some(Ordering::Less),
            (None, Some(_)) => Some(Ordering::Greater),
            (Some(there), Some(here)) => Some(self.name(there).cmp(self.name_here(here))),
        }
    }

    /// Returns the change, if any, that makes a destination key match the source.
    fn difference(
        &self,
        source: Option<&KeyValue>,
        destination: Option<&KeyValue>,
    ) -> Option<Change> {
        match (source, destination) {
            (Some(source), destination) => {
                let change = self.change(source.clone());
                let is_there = destination.is_some_and(|pair| match self.importer {
                    Some(_) => pair == source,
                    None => change.put == Some((pair.value.clone(), pair.lease)),
                });
                (!is_there).then_some(change)
            }
            (None, Some(pair)) => Some(Change { key: pair.key.clone(), put: None, created: 0 }),
            (None, None) => None,
        }
    }

    /// A source key without its mapped prefix.
    fn name<'a>(&self, pair: &'a KeyValue) -> &'a [u8] {
        pair.key.get(self.scope.from.len()..).unwrap_or_default()
    }

    fn name_here<'a>(&self, pair: &'a KeyValue) -> &'a [u8] {
        pair.key.get(self.scope.to.len()..).unwrap_or_default()
    }
}
