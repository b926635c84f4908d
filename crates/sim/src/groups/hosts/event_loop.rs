//! The event loop that runs simulated hosts and their clients on one thread.

use std::time::Duration;

use kontiki::{
    Fault, GroupError, Role,
    clock::Timestamp,
    groups::HostId,
    unstable::{Job, Next},
};

use super::{
    Hosts, Running,
    work::{Work, Worker},
};
use crate::{
    Failure,
    groups::{
        Ledger,
        environment::{Actor, Process},
    },
    kernel::lock,
};

pub(super) enum Event {
    Turn(Actor),
    Deliver { from: u64, to: u64, frame: Vec<u8> },
    Exited { host: u64, to: u64 },
    Job(Process, Worker, Job),
    Work(Work),
}

impl Hosts {
    /// Runs the next event. Returns `false` if there is none before `until`.
    pub(super) fn step(&mut self, until: Timestamp) -> Result<bool, Failure> {
        self.flush_trace();
        self.schedule_requests();
        let violation = lock(&self.checker).violation.clone();
        violation.map_or(Ok(()), |what| Err(self.failure(what)))?;
        let Some((at, event)) = self.events.pop(until) else { return Ok(false) };
        self.environment.advance_to(at);
        match event {
            Event::Turn(actor) => self.turn(actor),
            Event::Exited { host, to } => self.report_exit(to, host),
            Event::Deliver { from, to, frame } => {
                if let Some(running) = &self.machines[&to].running {
                    running.parts.frames.deliver(HostId(from), frame.into(), None);
                }
            }
            Event::Job(process, worker, job) => match self.resumes_at(process) {
                Some(at) if self.environment.now() < at => {
                    self.events.schedule(at, Event::Job(process, worker, job));
                }
                Some(_) => self.run_work(process, |_| {
                    job();
                    worker
                }),
                None => {}
            },
            Event::Work(work) => self.continue_work(work),
        }
        Ok(true)
    }

    /// Schedules the jobs, wakeups and timers that were requested since the last event.
    fn schedule_requests(&mut self) {
        let submitted = std::mem::take(&mut *lock(&self.environment.submitted));
        for (process, pool, job) in submitted {
            if let Some(running) = self.running(process) {
                running.pools.push(pool, job);
                self.start_jobs(process);
            }
        }
        while let Some(actor) =
            self.environment.wakeups.pop().or_else(|| self.tasks.runnable.pop().map(Actor::Task))
        {
            let micros = match actor {
                Actor::Log(_) => self.draws.within(100..=3_000),
                Actor::Engine(_) | Actor::Preallocator(_) | Actor::Task(_) => {
                    self.draws.within(1..=100)
                }
                Actor::Link(..) | Actor::Disk(_) | Actor::Timers => 0,
            };
            self.schedule_turn(actor, self.environment.now() + Duration::from_micros(micros));
        }
        if let Some(at) = self.environment.timers.next() {
            self.schedule_turn(Actor::Timers, at);
        }
    }

    /// Returns a process that has not ended.
    pub(super) fn running(&mut self, (host, start): Process) -> Option<&mut Running> {
        let machine = self.machine(host);
        machine.running.as_mut().filter(|_| machine.starts == start)
    }

    /// Returns when a process can run, or `None` if it has ended.
    pub(super) fn resumes_at(&self, (host, start): Process) -> Option<Timestamp> {
        let machine = &self.machines[&host];
        (machine.starts == start && machine.running.is_some()).then_some(machine.paused_until)
    }

    fn turn(&mut self, actor: Actor) {
        self.turns.remove(&actor);
        match actor {
            Actor::Task(id) => self.tasks.poll(id),
            Actor::Link(from, to) => self.turn_link(from, to),
            Actor::Disk(host) => self.turn_disk(host),
            Actor::Timers => self.environment.timers.fire(),
            Actor::Engine(process) | Actor::Log(process) | Actor::Preallocator(process) => {
                self.turn_thread(process, actor);
            }
        }
    }

    fn turn_thread(&mut self, process: Process, actor: Actor) {
        let (now, waker) = (self.environment.now(), self.environment.wakeups.waker(actor));
        let Some(mut resumes_at) = self.resumes_at(process) else { return };
        let machine = self.machine(process.0);
        if matches!(actor, Actor::Log(_)) {
            resumes_at = resumes_at.max(machine.stalled_until);
        }
        let Some(running) = machine.running.as_mut().filter(|_| resumes_at <= now) else {
            return self.schedule_turn(actor, resumes_at);
        };
        if matches!(actor, Actor::Engine(_)) {
            let next = running.parts.engine.turn(&waker);
            let (bytes, bytes_max) = (running.parts.memory_bytes(), self.memory_bytes_max);
            lock(&self.checker).require(bytes <= bytes_max, || {
                format!("guarantee B: host {} uses {bytes} of {bytes_max} bytes", process.0)
            });
            self.on_next(process, actor, next);
            if self.observes_replicas {
                self.observe(process.0);
            }
            return self.check_disk(process.0);
        }
        if let Some(was_woken) = running.busy.get_mut(&actor) {
            *was_woken = true;
            return;
        }
        running.busy.insert(actor, false);
        self.run_work(process, |hosts| {
            let next = hosts.running(process).map_or(Next::Stop, |running| match actor {
                Actor::Log(_) => running.parts.log.turn(&waker),
                _ => running.parts.preallocator.turn(&waker),
            });
            Worker::Dedicated(actor, next)
        });
    }

    /// Schedules the turn that a thread has asked for.
    pub(super) fn on_next(&mut self, process: Process, actor: Actor, next: Next) {
        let Some(drift) = self.running(process).map(|running| running.drift) else { return };
        match next {
            Next::Again => self.environment.wakeups.wake(actor),
            Next::Wait(Some(at)) => {
                let earliest = self.environment.now() + Duration::from_micros(1);
                self.schedule_turn(actor, Timestamp(drift.when(at)).max(earliest));
            }
            Next::Wait(None) | Next::Stop => {}
        }
    }

    /// Ends a process whose disk has lost power or returned an I/O error.
    pub(super) fn check_disk(&mut self, host: u64) {
        let disk = self.disk(host);
        if disk.is_halted() || (disk.has_failed() && self.exits_on_errors) {
            self.note("disk failures", host);
            if disk.is_halted() || self.draws.percent(50) {
                self.crash(host);
            } else {
                self.kill(host);
            }
        }
    }

    /// Checks a host's replicas through its handle.
    pub(in crate::groups) fn observe(&mut self, id: u64) {
        let Some(host) = self.host(id) else { return };
        for group in host.groups() {
            let mut checker = lock(&self.checker);
            match host.group::<Ledger>(group) {
                Ok(raft) => {
                    let (node, state) = (raft.identity().id, *raft.watch().borrow());
                    checker.on_running(id, group, node);
                    if state.role == Role::Leader {
                        checker.on_leader(group, state.term, node);
                    }
                }
                Err(GroupError::Stopped { fault: Fault::Shutdown | Fault::Log(_), .. }) => {}
                Err(GroupError::Stopped { fault: Fault::Panicked { .. }, .. })
                    if checker.expects_panics => {}
                Err(error @ (GroupError::Stopped { .. } | GroupError::Open { .. })) => {
                    let is_full = error.to_string().contains("space");
                    checker.require(is_full, || format!("host {id}: {error}"));
                }
                Err(_) => {}
            }
        }
    }

    /// Returns a random time within `delay_max` from now. Short delays are more likely.
    pub(super) fn after(&mut self, delay_max: Duration) -> Timestamp {
        let micros = u64::try_from(delay_max.as_micros()).unwrap_or(u64::MAX).max(1);
        self.environment.now() + Duration::from_micros(self.draws.log_uniform(1..=micros))
    }

    /// Schedules an actor's turn, unless it has an earlier one.
    pub(super) fn schedule_turn(&mut self, actor: Actor, at: Timestamp) {
        if self.turns.get(&actor).is_none_or(|known| at < known.at) {
            let id = self.events.schedule(at, Event::Turn(actor));
            if let Some(later) = self.turns.insert(actor, id) {
                self.events.cancel(later);
            }
        }
    }
}
