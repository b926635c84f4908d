//! Fault injection.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use kontiki_raft::{Input, NodeId};

use super::{World, nanos, place};
use crate::{
    kernel::Stream,
    report::trace::{Failure, Fault, Note},
    world::{network::NetworkSettings, node::NodeEvent},
};

/// The maximum time for a peer to detect that a process has exited, if it detects it at all.
const UNREACHABLE_NANOS_MAX: u64 = 50_000_000;

impl World {
    /// Partitions one direction of a link.
    #[doc(alias = "partition")]
    pub fn cut(&mut self, from: NodeId, to: NodeId) {
        if from != to && self.network.set_cut(from, to, true) {
            self.note(Note::Fault(Fault::Cut { from, to }));
        }
    }

    /// Restores one direction of a link.
    pub fn heal(&mut self, from: NodeId, to: NodeId) {
        if from == to {
            return;
        }
        let was_cut = self.network.set_cut(from, to, false);
        let was_narrow = self.network.set_narrow(from, to, false);
        let was_slow = self.network.set_rate(from, to, 0);
        if was_cut || was_narrow || was_slow {
            self.note(Note::Fault(Fault::Heal { from, to }));
        }
    }

    /// Drops large packets in one direction of a link, simulating a misconfigured MTU.
    #[doc(alias = "MTU")]
    pub fn narrow(&mut self, from: NodeId, to: NodeId) {
        if from != to && self.network.set_narrow(from, to, true) {
            self.note(Note::Fault(Fault::Narrow { from, to }));
        }
    }

    /// Limits one direction of a link to `rate` bytes per second.
    pub fn slow(&mut self, from: NodeId, to: NodeId, rate: u64) {
        if from != to && self.network.set_rate(from, to, rate) {
            self.note(Note::Fault(Fault::Slow { from, to }));
        }
    }

    /// Restores all links.
    pub fn heal_all(&mut self) {
        for from in self.node_ids() {
            for to in self.node_ids() {
                self.heal(from, to);
            }
        }
    }

    /// Changes the settings of all links.
    pub fn set_network(&mut self, settings: NetworkSettings) {
        self.network.settings = settings;
    }

    /// Returns the settings of all links.
    #[must_use]
    pub fn network(&self) -> &NetworkSettings {
        &self.network.settings
    }

    /// Simulates a power loss. A random part of the unsynced data survives. Does nothing if the
    /// node is down.
    pub fn crash(&mut self, id: NodeId) {
        if !self.is_up(id) {
            return;
        }
        self.note(Note::Fault(Fault::Crash(id)));
        self.interrupt(id);
        self.end_process(id);
        let node = &mut self.nodes[place(id)];
        node.other_count += 1;
        lose_power(&node.disk, self.dice.roll(Stream::Crash, id.get(), node.other_count));
    }

    /// Kills the process. Its writes remain in the page cache.
    pub fn stop(&mut self, id: NodeId) {
        if self.is_up(id) {
            self.note(Note::Fault(Fault::Stop(id)));
            self.interrupt(id);
            self.end_process(id);
            self.nodes[place(id)].disk.kill();
            self.announce_exit(id);
        }
    }

    fn end_process(&mut self, id: NodeId) {
        if let Some(application) = &self.application {
            application.on_stop(id);
        }
        let now = self.now();
        let node = &mut self.nodes[place(id)];
        node.process = None;
        node.held = None;
        node.suspended_at = None;
        node.other_count += 1;
        let count = node.other_count;
        self.invariants.on_down(id);
        self.requests.on_down(id, now);
        self.break_connections(id, count);
    }

    /// Breaks the connections to an exited process. Most peers detect this soon, and some never do.
    fn break_connections(&mut self, id: NodeId, count: u64) {
        for peer in self.node_ids() {
            let Some(process) = &self.nodes[place(peer)].process else { continue };
            let incarnation = process.incarnation;
            let who = id.get() * 64 + peer.get();
            if self.dice.chance(750_000, Stream::Unreachable, who, 2 * count) {
                let delay = self.dice.within(
                    &(0..=UNREACHABLE_NANOS_MAX),
                    Stream::Unreachable,
                    who,
                    2 * count + 1,
                );
                let event = Input::PeerUnreachable { id };
                self.schedule(self.now + delay, peer, NodeEvent::Event { incarnation, event });
            }
        }
    }

    /// Pauses the process.
    pub fn pause(&mut self, id: NodeId) {
        let node = &mut self.nodes[place(id)];
        if node.process.is_some() && node.held.is_none() {
            node.held = Some(Vec::new());
            self.note(Note::Fault(Fault::Pause(id)));
        }
    }

    /// Like [`pause`](Self::pause), but the process's clock stops too.
    pub fn suspend(&mut self, id: NodeId) {
        self.pause(id);
        let now = self.now;
        let node = &mut self.nodes[place(id)];
        if node.held.is_some() && node.suspended_at.is_none() {
            node.suspended_at = Some(now);
        }
    }

    /// Advances a process's clock by `time`.
    pub fn jump_clock(&mut self, id: NodeId, time: Duration) {
        if let Some(process) = &mut self.nodes[place(id)].process {
            process.clock.offset += nanos(time);
            process.clock.jumped += nanos(time);
        }
    }

    /// Starts a node that is down. Messages in flight may still reach it.
    ///
    /// # Errors
    ///
    /// Returns an error if the node's storage cannot be opened or has lost acknowledged data.
    pub fn start(&mut self, id: NodeId) -> Result<(), Failure> {
        if self.is_up(id) || !self.is_set_up(id) {
            return Ok(());
        }
        self.note(Note::Fault(Fault::Start(id)));
        self.start_process(id).map_err(|broken| self.failure(broken))
    }

    /// Starts all nodes that are down.
    ///
    /// # Errors
    ///
    /// See [`start`](Self::start).
    pub fn start_all(&mut self) -> Result<(), Failure> {
        for id in self.node_ids() {
            self.start(id)?;
        }
        Ok(())
    }

    /// Resumes a paused process, which receives all queued events at once.
    ///
    /// # Errors
    ///
    /// Returns an error if an invariant is violated.
    pub fn resume(&mut self, id: NodeId) -> Result<(), Failure> {
        let now = self.now();
        let node = &mut self.nodes[place(id)];
        let Some(held) = node.held.take() else { return Ok(()) };
        // Queued requests get their full timeout from now.
        node.resumed = node.resumed.max(now + self.setup.request_timeout);
        if let (Some(since), Some(process)) = (node.suspended_at.take(), &mut node.process) {
            process.clock.started += self.now - since;
            // The suspension does not count against its deadlines.
            node.resumed += Duration::from_nanos(self.now - since);
        }
        node.other_count += 1;
        // A resumed process may handle either its timers or its messages first.
        let looks_first = self.dice.chance(500_000, Stream::Timer, id.get(), node.other_count);
        self.note(Note::Fault(Fault::Resume(id)));
        let looked = if looks_first { self.finish(id) } else { Ok(()) };
        looked.and_then(|()| self.dispatch_all(id, held)).map_err(|broken| self.failure(broken))
    }

    /// Stalls a node's disk for `time`.
    pub fn stall(&mut self, id: NodeId, time: Duration) {
        let until = self.now + nanos(time);
        let node = &mut self.nodes[place(id)];
        node.stalled_until = node.stalled_until.max(until);
    }

    /// Adds `time` to every sync of a node's log.
    pub fn slow_disk(&mut self, id: NodeId, time: Duration) {
        self.nodes[place(id)].extra_sync_time = nanos(time);
    }

    /// Stops or resumes a node's state machine. The node still votes and stores entries.
    #[cfg(feature = "server")]
    pub(crate) fn hold_apply(&mut self, id: NodeId, is_held: bool) {
        self.nodes[place(id)].is_apply_held = is_held;
    }

    /// Ends a disk stall.
    pub fn end_stall(&mut self, id: NodeId) {
        self.nodes[place(id)].stalled_until = 0;
    }

    /// Flips a bit on the disk of a stopped node. Returns false if the disk is empty.
    pub(crate) fn rot(&mut self, id: NodeId, random: u64) -> bool {
        let disk = &self.nodes[place(id)].disk;
        let has_content = |path: &PathBuf| {
            ["wal", "snapshot", "store"].iter().any(|dir| is_in(path, dir))
                && !holds_no_data(path)
                && disk.written_content(path).iter().any(|&byte| byte != 0)
        };
        let files: Vec<PathBuf> = disk.files().into_iter().filter(has_content).collect();
        let Some(count) = u64::try_from(files.len()).ok().filter(|&count| 0 < count) else {
            return false;
        };
        let path = &files[usize::try_from(random % count).unwrap_or_default()];
        // Nothing was written after the last non-zero byte.
        let content = disk.written_content(path);
        let used = content.iter().rposition(|&byte| byte != 0).map_or(0, |at| at + 1);
        let bits = u64::try_from(used).unwrap_or_default() * 8;
        let bit = (random >> 8) % bits.max(1);
        disk.flip_bit(path, bit);
        self.note_corruption(id, path);
        true
    }

    /// Flips a random bit and the last written bit of a stopped node's log, which may lose its
    /// latest term and vote. Returns false if there is no log.
    pub(crate) fn rot_at_end(&mut self, id: NodeId, random: u64) -> bool {
        let disk = &self.nodes[place(id)].disk;
        let used = |path: &PathBuf| {
            let content = disk.written_content(path);
            content
                .iter()
                .rposition(|&byte| byte != 0)
                .filter(|_| is_in(path, "wal") && !holds_no_data(path))
        };
        let newest =
            disk.files().into_iter().filter_map(|path| Some((used(&path)?, path))).next_back();
        let Some((last, path)) = newest else { return false };
        let last = u64::try_from(last).unwrap_or_default() * 8;
        disk.flip_bit(&path, random % last.max(1));
        disk.flip_bit(&path, last);
        self.note_corruption(id, &path);
        true
    }

    /// Zeroes the last written block of a stopped node's log. The node can detect this only if it was
    /// idle before it stopped.
    pub fn zero_last_log_block(&mut self, id: NodeId) {
        let disk = &self.nodes[place(id)].disk;
        let is_segment = |path: &PathBuf| path.extension().is_some_and(|ending| ending == "wal");
        let Some(path) = disk.files().into_iter().rfind(is_segment) else { return };
        let Some(last) = disk.written_content(&path).iter().rposition(|&byte| byte != 0) else {
            return;
        };
        disk.overwrite(&path, (last - last % 4096) as u64, &vec![0; last % 4096 + 1]);
        self.note_corruption(id, &path);
    }

    /// Makes the sectors torn by the last power loss unreadable. Returns whether synced data may be
    /// lost.
    pub(crate) fn lose_torn(&mut self, id: NodeId) -> bool {
        let lost = self.nodes[place(id)].disk.lose_torn();
        lost.iter().for_each(|path| self.note_corruption(id, path));
        !lost.is_empty()
    }

    fn note_corruption(&mut self, id: NodeId, path: &Path) {
        if path.parent().is_some_and(|dir| dir.ends_with("store")) {
            self.nodes[place(id)].kv_is_corrupt = true;
            self.nodes[place(id)].store_rollbacks += 1;
        } else {
            self.invariants.on_corruption(id);
        }
        self.note(Note::Fault(Fault::Rot(id)));
    }

    /// Creates a snapshot of a node's applied state.
    ///
    /// # Errors
    ///
    /// Returns an error if an invariant is violated.
    pub fn make_snapshot(&mut self, id: NodeId) -> Result<(), Failure> {
        if self.is_up(id) && !self.is_paused(id) {
            self.begin_snapshot(id).map_err(|broken| self.failure(broken))?;
        }
        Ok(())
    }
}

/// Simulates a power loss. The store reports two separate unreadable ranges as corruption, so each
/// of its files keeps at most one.
pub(super) fn lose_power(disk: &crate::SimDisk, seed: u64) {
    disk.crash(seed);
    disk.files().iter().filter(|it| is_in(it, "store")).for_each(|it| disk.limit_torn(it));
}

/// Corruption of the end marker, or of a purged segment that waits for its reuse, loses no data.
fn holds_no_data(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name == "spare-end" || name.starts_with("recycled-")
}

fn is_in(path: &Path, dir: &str) -> bool {
    path.parent().is_some_and(|parent| parent.ends_with(dir))
}
