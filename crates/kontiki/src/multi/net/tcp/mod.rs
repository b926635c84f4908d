//! TCP between hosts with many groups: one outgoing connection per peer and lane.
//!
//! A connection carries frames in one direction. Frames for a lane that is down are dropped.

mod accept;
mod dial;
mod hello;
mod open;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use kontiki_log::shared::HostId;
use tokio::{
    sync::{Notify, mpsc, oneshot, watch},
    task::{JoinHandle, JoinSet},
};
use tracing::Instrument;

use self::{
    dial::{Dialer, LaneState},
    open::OpenConnections,
};
use crate::{
    multi::{FrameSink, HostLane, Network},
    transport::tcp::{Connector, Listener, outdated::OutdatedPeers},
};

/// Room for the windows of all concurrent snapshot transfers.
const SNAPSHOT_QUEUE_BYTES: usize = 32 << 20;

#[derive(Debug)]
pub(crate) struct NetworkSettings {
    pub(crate) host: HostId,
    pub(crate) cluster: u64,
    pub(crate) connector: Connector,
    pub(crate) frame_bytes_max: usize,
    /// The limit of each connection's send queue, and of its frames that wait for the engine.
    pub(crate) queue_bytes_max: usize,
}

/// The state that all connections share.
#[derive(Debug)]
struct Shared {
    settings: NetworkSettings,
    /// Ends the reconnect backoff when any peer connects, because it has probably just started.
    peer_connected: Notify,
    open: OpenConnections,
    outdated: OutdatedPeers,
}

/// The engine's end of the network.
pub(crate) struct HostNetwork {
    shared: Arc<Shared>,
    peers: BTreeMap<HostId, Peer>,
    dialers: mpsc::UnboundedSender<Dialer>,
}

struct Peer {
    address: watch::Sender<String>,
    lanes: [(mpsc::UnboundedSender<Vec<u8>>, Arc<LaneState>); 3],
}

/// The connections of a network that is not running yet.
pub(crate) struct Connections {
    shared: Arc<Shared>,
    dialers: mpsc::UnboundedReceiver<Dialer>,
}

/// Running connections. Dropping this closes them.
pub(crate) struct Running {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl HostNetwork {
    pub(crate) fn new(settings: NetworkSettings) -> (Self, Connections) {
        let shared = Arc::new(Shared {
            settings,
            peer_connected: Notify::new(),
            open: OpenConnections::default(),
            outdated: OutdatedPeers::default(),
        });
        let (sender, dialers) = mpsc::unbounded_channel();
        let network = Self { shared: Arc::clone(&shared), peers: BTreeMap::new(), dialers: sender };
        (network, Connections { shared, dialers })
    }
}

impl Network for HostNetwork {
    fn set_address(&mut self, host: HostId, address: &str) {
        if let Some(peer) = self.peers.get(&host) {
            peer.address.send_replace(address.to_owned());
            return;
        }
        let address = watch::Sender::new(address.to_owned());
        let lanes = HostLane::ALL.map(|lane| {
            let ((sender, frames), state) =
                (mpsc::unbounded_channel(), Arc::<LaneState>::default());
            let (shared, address) = (Arc::clone(&self.shared), address.subscribe());
            let dialer = Dialer { shared, host, lane, address, frames, state: Arc::clone(&state) };
            drop(self.dialers.send(dialer)); // the host may be stopping
            (sender, state)
        });
        self.peers.insert(host, Peer { address, lanes });
    }

    fn remove(&mut self, host: HostId) {
        self.peers.remove(&host); // its dialers end when their channels close
    }

    fn room(&self, to: HostId, lane: HostLane) -> Option<usize> {
        let (_, state) = &self.peers.get(&to)?.lanes[lane as usize];
        let limit = match lane {
            HostLane::Control | HostLane::Append => self.shared.settings.queue_bytes_max,
            HostLane::Snapshot => SNAPSHOT_QUEUE_BYTES,
        };
        let free_bytes = limit.saturating_sub(state.queued_bytes.load(Ordering::Relaxed));
        state.is_connected.load(Ordering::Relaxed).then_some(free_bytes)
    }

    fn send(&mut self, to: HostId, lane: HostLane, frame: Vec<u8>) {
        if let Some((frames, state)) = self.peers.get(&to).map(|peer| &peer.lanes[lane as usize]) {
            state.queued_bytes.fetch_add(frame.len(), Ordering::Relaxed);
            drop(frames.send(frame)); // the host may be stopping
        }
    }
}

impl Connections {
    pub(crate) fn start(self, listener: Listener, sink: FrameSink) -> Running {
        let Self { shared, mut dialers } = self;
        let (stop, mut stopped) = oneshot::channel();
        let run = async move {
            let mut tasks = JoinSet::new();
            tasks.spawn(accept::run(shared, listener, sink.clone()).in_current_span());
            loop {
                tokio::select! {
                    _ = &mut stopped => break,
                    Some(_) = tasks.join_next() => {}
                    Some(dialer) = dialers.recv() => {
                        tasks.spawn(dialer.run(sink.clone()).in_current_span());
                    }
                }
            }
            tasks.shutdown().await;
        };
        Running { stop, task: tokio::spawn(run.in_current_span()) }
    }
}

impl Running {
    /// Returns once the port is released.
    pub(crate) async fn close(self) {
        drop(self.stop);
        drop(self.task.await);
    }
}
