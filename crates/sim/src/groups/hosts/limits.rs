//! Controls the bandwidth, threads, clocks and job durations of simulated hosts.

use kontiki::groups::GroupId;

use super::Hosts;
use crate::{
    groups::{Costs, environment::Actor},
    kernel::lock,
};

impl Hosts {
    /// Sets the bandwidth of one direction of a link, which its three lanes share equally. Defaults
    /// to `u64::MAX`, which is unlimited.
    pub fn set_link_bandwidth(&mut self, from: u64, to: u64, bytes_per_second: u64) {
        let mut connections = lock(&self.environment.connections);
        let link = connections.links.entry((from, to)).or_default();
        link.set_bandwidth(self.environment.now(), bytes_per_second);
        self.environment.wakeups.wake(Actor::Link(from, to));
    }

    /// Sets the size of the send queue of every control and append lane, from each host's next
    /// start. Defaults to 16 MiB.
    pub fn set_queue_bytes(&mut self, bytes: usize) {
        self.queue_bytes = bytes;
    }

    /// Sets the bandwidth of a host's disk, which its threads share equally for reads and writes. At
    /// zero, every thread that accesses the disk hangs. Defaults to `u64::MAX`, which is unlimited.
    pub fn set_disk_bandwidth(&mut self, host: u64, bytes_per_second: u64) {
        let now = self.environment.now();
        self.machine(host).disk_queue.set_bandwidth(now, bytes_per_second);
        self.environment.wakeups.wake(Actor::Disk(host));
    }

    /// Sets the number of a host's apply threads, from its next start. Defaults to 4.
    pub fn set_apply_threads(&mut self, host: u64, count: usize) {
        self.machine(host).apply_threads = count;
    }

    /// Sets how much faster a host's clock runs than virtual time, from its next start.
    pub fn set_clock_drift(&mut self, host: u64, ppm: i32) {
        self.machine(host).clock_drift_ppm = ppm;
    }

    /// Changes the costs of a group's state machine on one host. It need not exist yet.
    pub fn set_costs(&mut self, host: u64, group: u64, change: impl FnOnce(&mut Costs)) {
        change(&mut lock(&self.checker).workload_of((host, GroupId(group))).costs);
    }

    /// Makes a replica's next batch occupy its thread until [`unblock`](Self::unblock).
    pub fn block(&mut self, host: u64, group: u64) {
        lock(&self.checker).workload_of((host, GroupId(group))).is_blocked = true;
    }

    /// Ends the effect of [`block`](Self::block).
    pub fn unblock(&mut self, host: u64, group: u64) {
        lock(&self.checker).workload_of((host, GroupId(group))).is_blocked = false;
        self.resume_blocked(host, GroupId(group));
    }

    /// Makes a persistent replica keep its batches in memory until [`flush`](Self::flush).
    pub fn defer_flushes(&mut self, host: u64, group: u64) {
        lock(&self.checker).workload_of((host, GroupId(group))).defers_flushes = true;
    }

    /// Makes the deferred batches of a replica durable, as a background thread would.
    pub fn flush(&mut self, host: u64, group: u64) {
        let (replica, mut checker) = ((host, GroupId(group)), lock(&self.checker));
        if let Some(state) = checker.workload_of(replica).unflushed.take() {
            checker.stored.insert(replica, state);
        }
    }
}
