//! A snapshot for a peer that cannot be reached and reaches us: it is asked to connect, and what is
//! said on its connection is what would be said on ours.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::BytesMut;
use kontiki_raft::NodeId;
use tokio::{
    sync::{Semaphore, oneshot},
    time::timeout,
};

use super::receive;
use crate::{
    Lane,
    error::with_causes,
    targets,
    transport::tcp::{Shared, handshake::Channel, lane::dial, stream::Stream},
};

/// A peer that was asked connects within this time.
const INVITED_TIMEOUT: Duration = Duration::from_secs(5);

/// Peers that may have us connect to them at once. The slot for what is received has room for one;
/// the others are told so.
const FETCHES_MAX: usize = 4;

/// A connection, and what was read from it already.
type Connected = (Stream, BytesMut);

/// Who was asked to connect, and who is asked.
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
    /// A peer has connected for a snapshot. If nobody waits for it any more that ends the connection.
    pub(in crate::transport::tcp) fn arrived(&self, from: NodeId, connected: Connected) {
        let waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner).remove(&from);
        if let Some(waiting) = waiting {
            drop(waiting.send(connected));
        }
    }
}

/// Has a peer connect to us, if that can be asked of it.
pub(super) async fn invite(shared: &Shared, peer: NodeId) -> Option<Connected> {
    let (arrived, connected) = oneshot::channel();
    let invited = &shared.invited;
    invited.waiting.lock().unwrap_or_else(PoisonError::into_inner).insert(peer, arrived);
    let is_asked = {
        let table = shared.table();
        let level = table.level(peer);
        table.lane(peer, Lane::Control).is_some_and(|lane| lane.ask_to_fetch(level))
    };
    if !is_asked {
        return None;
    }
    timeout(INVITED_TIMEOUT, connected).await.ok()?.ok()
}

/// Connects to a peer that has asked for it, and receives its snapshot.
pub(in crate::transport::tcp) fn start_fetch(shared: &Arc<Shared>, peer: NodeId) {
    let Ok(place) = Arc::clone(&shared.invited.fetches).try_acquire_owned() else { return };
    let Some(places) = shared.table().places(peer) else { return };
    let own = Arc::clone(shared);
    shared.spawn(async move {
        match dial(&own, peer, &places, Channel::Fetch).await {
            Ok((stream, received)) => receive(stream, received, peer, &own).await,
            Err(error) => {
                let error = with_causes(&error);
                tracing::info!(
                    target: targets::TCP_BULK_INVITE,
                    %peer, error, "cannot fetch a snapshot",
                );
            }
        }
        drop(place);
    });
}
