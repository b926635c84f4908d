//! Exactly-once commands, as in Kontiki: each node has a session, and numbers its commands.
//!
//! ```text
//!   entry   session (8) │ sequence (8) │ lowest unanswered sequence (8) │ MessagePack with field names
//! ```

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::state::{Put, State};

/// The callers of one node.
pub struct Client {
    session: u64,
    pending: Mutex<Pending>,
}

#[derive(Default)]
struct Pending {
    next: u64,
    replies: BTreeMap<u64, oneshot::Sender<u64>>,
}

impl Client {
    pub fn new(session: u64) -> Arc<Self> {
        Arc::new(Self { session, pending: Mutex::default() })
    }

    /// Returns the entry to propose, and the receiver of its response.
    pub fn number(&self, command: &Put) -> (Bytes, oneshot::Receiver<u64>) {
        let (reply, response) = oneshot::channel();
        let mut pending = self.pending.lock().unwrap();
        let sequence = pending.next;
        pending.next += 1;
        pending.replies.insert(sequence, reply);
        let lowest = pending.replies.keys().next().copied().unwrap_or(sequence);
        let mut entry = Vec::with_capacity(command.value_bytes() + 64);
        for number in [self.session, sequence, lowest] {
            entry.extend(number.to_be_bytes());
        }
        rmp_serde::encode::write_named(&mut entry, command).expect("a command can be encoded");
        (entry.into(), response)
    }
}

/// The replicated state, with the cached responses of each session.
#[derive(Default, Serialize, Deserialize)]
pub struct Machine {
    state: State,
    sessions: BTreeMap<u64, Session>,
}

#[derive(Default, Serialize, Deserialize)]
struct Session {
    lowest_unanswered: u64,
    responses: BTreeMap<u64, u64>,
}

impl Machine {
    /// Applies an entry unless it is a duplicate, and responds if its caller is on this node.
    pub fn apply(&mut self, mut entry: &[u8], client: &Client) {
        let [id, sequence, lowest] = [(); 3].map(|()| entry.get_u64());
        let session = self.sessions.entry(id).or_default();
        session.lowest_unanswered = session.lowest_unanswered.max(lowest);
        while let Some(oldest) =
            session.responses.first_entry().filter(|oldest| *oldest.key() < lowest)
        {
            oldest.remove();
        }
        if sequence < session.lowest_unanswered {
            return;
        }
        let put = || self.state.put(rmp_serde::from_slice(entry).expect("the entry is intact"));
        let response = *session.responses.entry(sequence).or_insert_with(put);
        if id == client.session
            && let Some(reply) = client.pending.lock().unwrap().replies.remove(&sequence)
        {
            reply.send(response).ok(); // the caller has timed out
        }
    }

    pub fn snapshot(&self) -> Vec<u8> {
        rmp_serde::to_vec_named(self).expect("the state can be encoded")
    }
}
