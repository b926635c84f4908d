//! A set of objects under one prefix, their acknowledged state, and how one is written.

use std::{cell::Cell, rc::Rc, time::Instant};

use bytes::Bytes;
use kontiki_server::proto::mvccpb::KeyValue;

use super::{checker::KeyState, metrics::Kind, pool::Pool, txn};
use crate::bench::live;

/// The approximate size of a node's lease object.
const NODE_BYTES: usize = 400;

/// Where the operations on a resource are recorded.
pub(super) struct Kinds {
    pub(super) update: Kind,
    pub(super) event: Kind,
    pub(super) page: Kind,
    pub(super) list: Option<Kind>,
}

pub(super) struct Resource {
    pub(super) prefix: &'static str,
    /// A key consists of the prefix, this name and the object's index.
    name: &'static str,
    pub(super) kinds: Kinds,
    pub(super) pool: Rc<Pool>,
    template: Vec<u8>,
    /// The latest state of each object that a server confirmed.
    states: Vec<Cell<KeyState>>,
    /// A revision that includes all of `states`.
    revision: Cell<i64>,
}

impl Resource {
    pub(super) fn nodes(count: usize, pool: Pool) -> Self {
        Self {
            prefix: "/registry/leases/kube-node-lease/",
            name: "node-",
            kinds: Kinds {
                update: Kind::NodeUpdate,
                event: Kind::NodeEvent,
                page: Kind::NodePage,
                list: None,
            },
            pool: Rc::new(pool),
            template: vec![b'.'; NODE_BYTES],
            states: vec![Cell::default(); count],
            revision: Cell::new(0),
        }
    }

    pub(super) fn pods(count: usize, bytes: usize, pool: Pool) -> Self {
        Self {
            prefix: "/registry/pods/kontiki-bench/",
            name: "pod-",
            kinds: Kinds {
                update: Kind::PodUpdate,
                event: Kind::PodEvent,
                page: Kind::PodPage,
                list: Some(Kind::PodList),
            },
            pool: Rc::new(pool),
            template: std::iter::repeat_with(|| fastrand::u8(b'a'..=b'z')).take(bytes).collect(),
            states: vec![Cell::default(); count],
            revision: Cell::new(0),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.states.len()
    }

    pub(super) fn revision(&self) -> i64 {
        self.revision.get()
    }

    pub(super) fn states(&self) -> impl Iterator<Item = KeyState> {
        self.states.iter().map(Cell::get)
    }

    /// `None` for a key that this run does not write.
    pub(super) fn index_of(&self, key: &[u8]) -> Option<usize> {
        let digits = key.get(self.prefix.len()..)?.strip_prefix(self.name.as_bytes())?;
        str::from_utf8(digits).ok()?.parse().ok().filter(|index| *index < self.len())
    }

    pub(super) fn confirm(&self, index: usize, state: KeyState) {
        self.states[index].set(state);
        self.advance(state.revision);
    }

    pub(super) fn advance(&self, revision: i64) {
        self.revision.set(self.revision.get().max(revision));
    }

    /// Writes an object with compare-and-swap. At most one write per object may be in flight.
    ///
    /// A retry after an unknown outcome cannot write twice: if the first attempt was applied, the
    /// comparison fails and the transaction returns that attempt's value.
    pub(super) async fn write(&self, index: usize, origin: Instant) -> Result<(), String> {
        let key = Bytes::from(format!("{}{}{index:06}", self.prefix, self.name));
        let mut value = self.template.clone();
        live::stamp(&mut value, origin);
        let value = Bytes::from(value);
        let written = self.pool.call(index, async |mut connection| {
            loop {
                let known = self.states[index].get();
                let request = txn::compare_and_swap(&key, &value, known.revision, 0);
                let response = connection.txn(request).await?;
                if response.succeeded {
                    let revision = response.header.map_or(0, |header| header.revision);
                    self.confirm(index, KeyState { revision, version: known.version + 1 });
                    return Ok(());
                }
                let current = txn::current(&response);
                self.confirm(index, current.map(state_of).unwrap_or_default());
                if current.is_some_and(|pair| pair.value == value) {
                    return Ok(());
                }
            }
        });
        written.await
    }
}

pub(super) fn state_of(pair: &KeyValue) -> KeyState {
    KeyState { revision: pair.mod_revision, version: pair.version }
}
