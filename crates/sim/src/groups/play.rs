//! Runs a scenario through its phases.
//!
//! 1. Transient faults are injected while random clients and operators run.
//! 2. The faults end and the steady load starts. All groups must recover under that load.
//! 3. Permanent faults begin. The guarantees must hold while they and the load continue.
//! 4. The load ends, and further links may fail between the idle hosts.
//! 5. All faults end, and the hosts must settle without any request.

use std::time::Duration;

use kontiki::{
    Compaction,
    groups::{GroupId, HostBuilder},
};
use kontiki_disk::sim::Habits;

use super::{
    Coverage, Hosts, Scenario,
    faults::{self, Impaired},
    guarantees::Monitor,
    load::{BUSY_BYTES_MAX, LARGE_GROUPS, Load, SLOW_GROUP},
    outcome,
    scenario::{Action, Phase, Settings, Step},
    workload::{self, GROUPS_MAX},
};
use crate::{
    Dice, Draws, Failure, Listeners, Recorder, RunName, Stream, kernel::lock,
    report::trace::report_run,
};

/// The time for idle groups to detect a failed link and elect another leader.
const IDLE_TIME: Duration = Duration::from_secs(3);

/// No host is idle for a minute while faults are injected.
const ERASE_AFTER: Duration = Duration::from_millis(500);

/// Runs a scenario. The same scenario always produces the same run.
///
/// # Errors
///
/// Returns the first violated property.
pub fn play(scenario: &Scenario) -> Result<Coverage, Failure> {
    play_on(&mut create_hosts(&scenario.settings), scenario)
}

/// Like [`play`], and reports the events of the scenario's `focus` group to `listeners`. `replay` is
/// the command that repeats the run.
///
/// # Errors
///
/// Returns the first violated property.
pub fn play_traced(
    scenario: &Scenario,
    (name, replay): (&str, &str),
    listeners: &Listeners,
) -> Result<Coverage, Failure> {
    let Settings { seed, focus, .. } = scenario.settings;
    let name = format!("{name}, group {focus}");
    let run = RunName { name, seed, nodes: 3, replay: replay.to_owned() };
    let play = || {
        let mut hosts = create_hosts(&scenario.settings);
        lock(&hosts.checker).replicas.trace.focus = Some(GroupId(focus));
        hosts.recorder = Some(Recorder::telling(listeners.clone()));
        let result = play_on(&mut hosts, scenario);
        hosts.flush_trace();
        result
    };
    report_run(listeners, &run, play, |result| result.as_ref().err().map(|it| it.what.clone()))
}

fn play_on(hosts: &mut Hosts, scenario: &Scenario) -> Result<Coverage, Failure> {
    let settings = &scenario.settings;
    let steps = |phase| scenario.steps.iter().filter(move |step| step.phase == phase);
    hosts.ids().into_iter().for_each(|host| hosts.start(host));
    let load = Load::new(workload::spawn(hosts, settings), *settings);
    for step in steps(Phase::Faults) {
        hosts.run_for(step.at.saturating_sub(hosts.now()))?;
        hosts.ids().into_iter().for_each(|host| hosts.observe(host));
        faults::execute(hosts, &load, settings, step);
    }
    hosts.run_for(Duration::from_micros(settings.fault_micros).saturating_sub(hosts.now()))?;
    end_faults(hosts, &load, scenario, &[Phase::Faults]);

    let mut monitor = Monitor::new(*settings, load.clone());
    load.start(hosts);
    monitor.run_until(hosts, hosts.now() + Duration::from_secs(1))?;
    monitor.settle(hosts)?;
    if 0 < settings.witness_percent {
        // A long stall can make a replica fall behind during the first wait. Until it has caught up,
        // a permanent fault of the other data node would be a second failure.
        monitor.settle(hosts)?;
    }
    load.begin_steady();
    let steady_time = Duration::from_micros(settings.steady_micros);
    for (phase, duration) in [(Phase::Steady, steady_time), (Phase::Idle, IDLE_TIME)] {
        let began = hosts.now();
        hosts.note("phases", format_args!("{phase:?}"));
        for step in steps(phase) {
            monitor.run_until(hosts, began + step.at)?;
            faults::execute(hosts, &load, settings, step);
        }
        if phase == Phase::Steady || steps(phase).next().is_some() {
            monitor.run_until(hosts, hosts.now() + duration)?;
        }
        monitor.settle(hosts)?;
        load.end();
        monitor.has_load = false;
    }
    end_faults(hosts, &load, scenario, &[Phase::Steady, Phase::Idle]);
    outcome::check(hosts)?;
    outcome::check_writes(hosts, &load)?;
    Ok(hosts.coverage())
}

/// Ends the faults of some phases, and starts the hosts that are down.
fn end_faults(hosts: &mut Hosts, load: &Load, scenario: &Scenario, phases: &[Phase]) {
    hosts.note("faults healed", "all");
    faults::heal(hosts, &scenario.settings);
    set_costs(hosts, &scenario.settings);
    let Impaired { blocked, snapshots, .. } = std::mem::take(&mut *load.impaired());
    blocked.into_iter().for_each(|(host, group)| hosts.unblock(host, group.0));
    // A restart also cancels an injected I/O error that has not occurred yet.
    let is_io_error =
        |step: &Step| phases.contains(&step.phase) && step.action == Action::DiskFails;
    let has_io_errors = scenario.steps.iter().any(is_io_error);
    for host in hosts.ids() {
        hosts.disk(host).halt_after(u64::MAX);
        if hosts.host(host).is_none() || has_io_errors || snapshots.contains(&host) {
            hosts.crash(host);
            hosts.start(host);
        }
    }
}

fn create_hosts(settings: &Settings) -> Hosts {
    let mut hosts = Hosts::new(settings.seed, settings.hosts, configure(*settings));
    hosts.observes_replicas = false;
    hosts.reports_exits = settings.exit_evidence == 1;
    let command_bytes = settings.command_bytes.max(settings.quiet_bytes).max(BUSY_BYTES_MAX);
    hosts.check_strictly(size(settings.memory_budget), size(command_bytes));
    hosts.set_queue_bytes(size(settings.queue_bytes));
    let mut draws = Draws::new(Dice::new(settings.seed), Stream::Clock, 0);
    let drift = i32::try_from(settings.clock_drift_ppm).unwrap_or(0);
    for host in hosts.ids() {
        hosts.set_apply_threads(host, size(settings.apply_threads));
        hosts.set_clock_drift(host, *draws.pick(&[-drift, -drift / 3, drift / 3, drift]));
        let mut has_quirk = || draws.percent(25) && settings.disk_quirks == 1;
        let (copies_on_write, allocates_late) = (has_quirk(), has_quirk());
        let forgets_directories = draws.percent(50);
        let habits =
            Habits { copies_on_write, allocates_late, forgets_directories, ..Habits::default() };
        hosts.disk(host).set_habits(habits);
    }
    faults::heal(&mut hosts, settings);
    set_costs(&mut hosts, settings);
    hosts
}

fn set_costs(hosts: &mut Hosts, settings: &Settings) {
    let mut draws = Draws::new(Dice::new(settings.seed), Stream::Apply, 0);
    for (host, group) in (1..=settings.hosts).flat_map(|it| (1..=GROUPS_MAX).map(move |g| (it, g)))
    {
        let mut job = || Duration::from_micros(draws.within(0..=settings.job_micros));
        hosts.set_costs(host, group, |costs| {
            (costs.open, costs.apply, costs.snapshot, costs.restore) = (job(), job(), job(), job());
            costs.snapshot_bytes = 0;
            if group == SLOW_GROUP {
                costs.apply += Duration::from_micros(settings.slow_apply_micros);
            } else if LARGE_GROUPS.contains(&group) {
                costs.snapshot += Duration::from_micros(settings.snapshot_micros);
                costs.restore += Duration::from_micros(settings.snapshot_micros);
                costs.snapshot_bytes = size(settings.snapshot_bytes);
            }
        });
    }
}

fn configure(settings: Settings) -> impl Fn(HostBuilder) -> HostBuilder {
    let compaction = Compaction {
        snapshot_after_bytes: settings.snapshot_after_bytes,
        keep_bytes: settings.keep_bytes,
        slow_follower_bytes_max: settings.slow_follower_bytes,
    };
    let drift_ppm =
        u32::try_from(settings.lease_reads * settings.clock_drift_ppm.max(1)).unwrap_or(0);
    move |builder| {
        builder
            .compaction(compaction)
            .memory_budget(size(settings.memory_budget))
            .log_bytes_max(settings.log_bytes_max)
            .lease_reads(drift_ppm)
            .erase_after(ERASE_AFTER)
            .tune(|config| {
                config.log_cache_bytes_max = size(settings.cache_bytes);
                config.purge_entries_min = settings.purge_entries;
                config.append_bytes_max = super::hosts::APPEND_BYTES;
            })
    }
}

fn size(setting: u64) -> usize {
    usize::try_from(setting).unwrap_or(usize::MAX)
}
