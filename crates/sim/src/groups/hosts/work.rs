//! Runs blocking work: pool jobs, and the turns of the log and preallocation threads.
//!
//! The code runs at one instant while a meter records its costs. Its thread then stays occupied for
//! the computation time and the disk traffic, and only then are its results delivered.

use std::sync::Arc;

use kontiki::{
    groups::GroupId,
    unstable::{Job, Next, Pool, defer_deliveries},
};

use super::{Hosts, event_loop::Event};
use crate::{
    groups::environment::{Actor, Process},
    kernel::{Usage, lock},
};

/// The thread that a piece of work occupies.
#[derive(Clone, Copy)]
pub(super) enum Worker {
    Pool(Pool),
    /// A dedicated thread, and the result of its turn.
    Dedicated(Actor, Next),
}

/// Work that has run, and whose results are withheld.
pub(super) struct Work {
    process: Process,
    worker: Worker,
    /// The costs that are still to be paid.
    usage: Usage,
    blocked_by: Option<GroupId>,
    results: Vec<Job>,
    /// The written snapshots, which count as frozen until the work is complete.
    snapshots: Vec<Arc<()>>,
}

impl Hosts {
    /// Assigns queued jobs to the idle threads of a process.
    pub(super) fn start_jobs(&mut self, process: Process) {
        while let Some((pool, job)) = self.running(process).and_then(|it| it.pools.start()) {
            let is_brief = matches!(pool, Pool::Apply | Pool::Io | Pool::Transfer);
            let at = self.after(self.job_delay * if is_brief { 1 } else { 10 });
            self.events.schedule(at, Event::Job(process, Worker::Pool(pool), job));
        }
    }

    /// Runs `code`, which returns the thread that it has run on.
    pub(super) fn run_work(&mut self, process: Process, code: impl FnOnce(&mut Self) -> Worker) {
        self.environment.meter.take();
        let (worker, results) = defer_deliveries(|| code(self));
        let blocked_by = lock(&self.checker).blocked_by.take();
        let snapshots = std::mem::take(&mut lock(&self.checker).written);
        let usage = self.environment.meter.take();
        self.check_disk(process.0);
        self.continue_work(Work { process, worker, usage, blocked_by, results, snapshots });
    }

    /// Pays the next cost of `work`, or completes it.
    pub(super) fn continue_work(&mut self, mut work: Work) {
        let (now, process) = (self.environment.now(), work.process);
        let Some(resumes_at) = self.resumes_at(process) else { return };
        let is_blocked =
            |group: &GroupId| lock(&self.checker).workload_of((process.0, *group)).is_blocked;
        work.blocked_by = work.blocked_by.filter(is_blocked);
        let at = resumes_at.max(now) + std::mem::take(&mut work.usage.time);
        if now < at {
            self.events.schedule(at, Event::Work(work));
        } else if work.blocked_by.is_some() {
            self.machine(process.0).blocked.push(work);
        } else if 0 < work.usage.disk_bytes {
            let (bytes, machine) =
                (std::mem::take(&mut work.usage.disk_bytes), self.machine(process.0));
            machine.disk_requests += 1;
            machine.disk_queue.push(now, machine.disk_requests, bytes, work);
            self.turn_disk(process.0);
        } else {
            drop(work.snapshots);
            work.results.into_iter().for_each(|deliver| deliver());
            self.release(process, work.worker);
        }
    }

    fn release(&mut self, process: Process, worker: Worker) {
        let Some(running) = self.running(process) else { return };
        match worker {
            Worker::Pool(pool) => {
                running.pools.finish(pool);
                self.start_jobs(process);
            }
            Worker::Dedicated(actor, next) => {
                let was_woken = running.busy.remove(&actor) == Some(true);
                let is_due = was_woken && !matches!(next, Next::Stop);
                self.on_next(process, actor, if is_due { Next::Again } else { next });
            }
        }
    }

    /// Continues the work whose disk traffic is complete.
    pub(super) fn turn_disk(&mut self, host: u64) {
        let now = self.environment.now();
        while let Some((_, work)) = self.machine(host).disk_queue.pop(now) {
            self.continue_work(work);
        }
        if let Some(at) = self.machine(host).disk_queue.next_completion() {
            self.schedule_turn(Actor::Disk(host), at);
        }
    }

    pub(super) fn resume_blocked(&mut self, host: u64, group: GroupId) {
        let blocked = &mut self.machine(host).blocked;
        let resumed: Vec<_> = blocked.extract_if(.., |it| it.blocked_by == Some(group)).collect();
        resumed.into_iter().for_each(|work| self.continue_work(work));
    }
}
