//! Per-peer traffic counters.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use kontiki_raft::NodeId;

use super::peers::Table;
use crate::transport::PeerTraffic;

/// The counters of all peers.
#[derive(Debug, Default)]
pub(super) struct Traffic(Mutex<BTreeMap<NodeId, Arc<PeerCounts>>>);

/// The counters of one peer, across all its connections.
#[derive(Debug, Default)]
pub(super) struct PeerCounts {
    sent_bytes: AtomicU64,
    received_bytes: AtomicU64,
    unsent_messages: AtomicU64,
    disconnections: AtomicU64,
}

impl PeerCounts {
    pub(super) fn sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes.try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(super) fn received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes.try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Counts a dropped message.
    pub(super) fn unsent(&self) {
        self.unsent_messages.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn disconnected(&self) {
        self.disconnections.fetch_add(1, Ordering::Relaxed);
    }
}

impl Traffic {
    pub(super) fn with(&self, peer: NodeId) -> Arc<PeerCounts> {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(counts.entry(peer).or_default())
    }

    /// Returns the counters of the peers in `table` and drops the rest.
    pub(super) fn of(&self, table: &Table) -> Vec<PeerTraffic> {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        counts.retain(|peer, _| table.is_connected(*peer).is_some());
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let traffic = counts.iter().map(|(peer, counts)| PeerTraffic {
            peer: *peer,
            sent_bytes: read(&counts.sent_bytes),
            received_bytes: read(&counts.received_bytes),
            unsent_messages: read(&counts.unsent_messages),
            is_connected: table.is_connected(*peer).unwrap_or(false),
            disconnections: read(&counts.disconnections),
        });
        traffic.collect()
    }
}
