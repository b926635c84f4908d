//! Snapshot transfer with one-way connectivity. The unreachable peer is asked to open the
//! connection, which then carries the normal transfer protocol.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use kontiki_raft::NodeId;
use tokio::{
    sync::{Semaphore, oneshot},
    time::timeout,
};

use super::receive;
use crate::{
    error::with_causes,
    transport::{
        Lane,
        tcp::{
            Shared,
            handshake::Channel,
            lane::{FETCH, dial},
            stream::Stream,
        },
    },
};

/// Time limit for an invited peer to connect.
const INVITED_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum concurrent fetch connections. Only one gets the receive slot; the rest are rejected.
const FETCHES_MAX: usize = 4;

/// A connection and its buffered input.
type Connected = (Stream, BytesMut);

/// Pending invitations and fetches.
#[derive(Debug)]
pub(in crate::transport::tcp) struct Invited {
    /// The newest transfer to each peer.
    waiting: Mutex<BTreeMap<NodeId, oneshot::Sender<Connected>>>,
    fetches: Arc<Semaphore>,
}

impl Default for Invited {
    fn default() -> Self {
        Self { waiting: Mutex::default(), fetches: Arc::new(Semaphore::new(FETCHES_MAX)) }
    }
}

impl Invited {
    /// Passes a fetch connection to the waiting transfer, or closes it if there is none.
    pub(in crate::transport::tcp) fn arrived(&self, from: NodeId, connected: Connected) {
        let waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner).remove(&from);
        if let Some(waiting) = waiting {
            drop(waiting.send(connected));
        }
    }
}

/// Asks a peer to connect, unless the control lane is down.
pub(super) async fn invite(shared: &Shared, peer: NodeId) -> Option<Connected> {
    let (arrived, connected) = oneshot::channel();
    let invited = &shared.invited;
    invited.waiting.lock().unwrap_or_else(PoisonError::into_inner).insert(peer, arrived);
    let fetch = Bytes::from_static(FETCH);
    let is_asked =
        shared.table().lane(peer, Lane::Control).is_some_and(|lane| lane.send_frame(fetch));
    if !is_asked {
        return None;
    }
    timeout(INVITED_TIMEOUT, connected).await.ok()?.ok()
}

/// Connects to a peer that has asked for it, and receives its snapshot.
pub(in crate::transport::tcp) fn start_fetch(shared: &Arc<Shared>, peer: NodeId) {
    let Ok(place) = Arc::clone(&shared.invited.fetches).try_acquire_owned() else { return };
    let Some(addresses) = shared.table().addresses(peer) else { return };
    let own = Arc::clone(shared);
    shared.spawn(async move {
        match dial(&own, peer, &addresses, Channel::Fetch).await {
            Ok((stream, received)) => receive(stream, received, peer, &own).await,
            Err(error) => {
                let error = with_causes(&error);
                tracing::info!(
                    %peer, error, "cannot fetch snapshot",
                );
            }
        }
        drop(place);
    });
}
