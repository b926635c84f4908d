//! A driver for raft-rs, which writes its log asynchronously and proposes in batches.
//!
//! `MemStorage` serves all reads, as the entry cache of a deployed node does.

mod bare;
mod on_raft_engine;

use std::{
    net::TcpListener,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use protobuf::Message as _;
use raft::{
    Config, INVALID_ID, RawNode, StateRole,
    eraftpb::{ConfState, Entry, HardState, Message, MessageType},
    storage::MemStorage,
};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

pub use self::on_raft_engine::EngineLog;
use super::{
    disk, entries_per_snapshot,
    net::{self, Outbox},
    sessions::{Client, Machine},
};
use crate::{
    Outcome,
    node::{Node, Setup},
    state::Put,
};

const TICK: Duration = Duration::from_millis(100);

/// Writes on a thread of its own.
pub trait Log: Send + 'static {
    /// The callbacks run in order. One without entries or a state only waits for the earlier ones.
    fn append(
        &self,
        entries: Vec<Entry>,
        state: Option<HardState>,
        on_durable: impl FnOnce() + Send + 'static,
    ) -> Outcome;

    /// Drops the entries before `index`.
    fn purge(&self, index: u64) -> Outcome;
}

enum Event {
    Tick,
    Propose(Bytes),
    Message(Message),
    /// The `Ready` with this number is durable, so its remaining messages may be sent.
    Persisted(u64, Vec<Message>),
}

#[derive(Clone)]
struct Handle {
    client: Arc<Client>,
    events: UnboundedSender<Event>,
    leader: Arc<AtomicU64>,
}

impl Handle {
    fn send(&self, event: Event) {
        self.events.send(event).ok(); // the driver has failed, and ends the process
    }
}

impl Node for Handle {
    async fn execute(&self, command: Put) -> Outcome {
        let (entry, response) = self.client.number(&command);
        self.send(Event::Propose(entry));
        response.await?;
        Ok(())
    }

    fn leader(&self) -> Option<u64> {
        Some(self.leader.load(Relaxed)).filter(|leader| *leader != INVALID_ID)
    }
}

struct Driver<L> {
    node: RawNode<MemStorage>,
    machine: Machine,
    log: L,
    outbox: Outbox,
    handle: Handle,
    dir: PathBuf,
    /// The number of `Ready`s that wait for the log.
    unpersisted: usize,
    entries_per_snapshot: u64,
    snapshot_index: u64,
}

pub async fn start(
    setup: &Setup,
    dir: &Path,
    listener: TcpListener,
    log: impl Log,
) -> Outcome<impl Node> {
    let config = Config {
        id: setup.id,
        heartbeat_tick: 1,
        election_tick: 10,
        max_size_per_msg: 1 << 20,
        batch_append: true,
        pre_vote: true,
        check_quorum: true,
        ..Config::default()
    };
    let store = MemStorage::new_with_conf_state(ConfState::from((vec![1, 2, 3], Vec::new())));
    let mut node = RawNode::new(&config, store, &slog::Logger::root(slog::Discard, slog::o!()))?;
    if setup.id == 1 {
        node.campaign()?;
    }
    let (sender, events) = mpsc::unbounded_channel();
    let handle = Handle { client: Client::new(setup.id), events: sender, leader: Arc::default() };
    let driver = Driver {
        node,
        machine: Machine::default(),
        log,
        outbox: Outbox::connect(setup).await?,
        handle: handle.clone(),
        dir: dir.to_owned(),
        unpersisted: 0,
        entries_per_snapshot: entries_per_snapshot(setup.bytes),
        snapshot_index: 0,
    };
    let inbox = handle.clone();
    net::listen(listener, move |bytes| {
        let message = Message::parse_from_carllerche_bytes(&bytes).expect("the message is intact");
        inbox.send(Event::Message(message));
    })?;
    let timer = handle.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(TICK).await;
            timer.send(Event::Tick);
        }
    });
    tokio::spawn(async move {
        if let Err(error) = driver.run(events).await {
            eprintln!("error: {error}");
            std::process::exit(1);
        }
    });
    Ok(handle)
}

impl<L: Log> Driver<L> {
    async fn run(mut self, mut events: UnboundedReceiver<Event>) -> Outcome {
        let mut queued = Vec::new();
        while 0 < events.recv_many(&mut queued, usize::MAX).await {
            let mut entries = Vec::new();
            for event in queued.drain(..) {
                match event {
                    Event::Tick => drop(self.node.tick()),
                    Event::Propose(data) => entries.push(Entry { data, ..Entry::default() }),
                    Event::Message(message) => self.node.step(message)?,
                    Event::Persisted(number, messages) => {
                        self.unpersisted -= 1;
                        self.on_persisted(number, messages)?;
                    }
                }
            }
            if !entries.is_empty() {
                // A follower forwards this message to its leader.
                self.node.step(Message {
                    msg_type: MessageType::MsgPropose,
                    from: self.node.raft.id,
                    entries: entries.into(),
                    ..Message::default()
                })?;
            }
            while self.node.has_ready() {
                self.on_ready()?;
            }
        }
        Ok(())
    }

    fn on_ready(&mut self) -> Outcome {
        let mut ready = self.node.ready();
        self.handle.leader.store(self.node.raft.leader_id, Relaxed);
        self.send(ready.take_messages())?;
        let committed = ready.take_committed_entries();
        for entry in committed.iter().filter(|entry| !entry.data.is_empty()) {
            self.machine.apply(&entry.data, &self.handle.client);
        }
        let entries = ready.take_entries();
        self.node.store().wl().append(&entries)?;
        if let Some(state) = ready.hs() {
            self.node.store().wl().set_hardstate(state.clone());
        }
        // A new commit index alone needs no write.
        let state = ready.hs().filter(|_| ready.must_sync()).cloned();
        let number = ready.number();
        let messages = ready.take_persisted_messages();
        self.node.advance_append_async(ready);
        if entries.is_empty() && state.is_none() && self.unpersisted == 0 {
            self.on_persisted(number, messages)?;
        } else {
            self.unpersisted += 1;
            let handle = self.handle.clone();
            let on_durable = move || handle.send(Event::Persisted(number, messages));
            self.log.append(entries, state, on_durable)?;
        }
        committed.last().map_or(Ok(()), |last| self.on_applied(last.index))
    }

    fn on_persisted(&mut self, number: u64, messages: Vec<Message>) -> Outcome {
        self.node.on_persist_ready(number);
        self.send(messages)
    }

    fn send(&self, messages: Vec<Message>) -> Outcome {
        for message in messages {
            self.outbox.send(message.to, message.write_to_bytes()?);
        }
        Ok(())
    }

    fn on_applied(&mut self, index: u64) -> Outcome {
        self.node.advance_apply_to(index);
        if index < self.snapshot_index + self.entries_per_snapshot {
            return Ok(());
        }
        let mut purged = std::mem::replace(&mut self.snapshot_index, index);
        let state = self.machine.snapshot();
        let dir = self.dir.clone();
        tokio::task::spawn_blocking(move || {
            disk::save_snapshot(&dir, index, &state).expect("the disk is writable")
        });
        // This driver sends no snapshots, so the leader keeps what a slow follower needs.
        if self.node.raft.state == StateRole::Leader {
            let matched = self.node.raft.prs().iter().map(|(_, progress)| progress.matched);
            purged = matched.fold(purged, u64::min);
        }
        self.log.purge(purged)?;
        Ok(self.node.store().wl().compact(purged)?)
    }
}
