//! Executes the steps of a scenario.

use std::{collections::BTreeSet, time::Duration};

use kontiki::groups::GroupId;
use kontiki_disk::sim::Fault;

use super::{
    Hosts, Ledger, Links,
    load::{LARGE_GROUPS, Load},
    scenario::{Action, Settings, Step},
    workload::GROUPS_MAX,
};
use crate::{
    Dice, Draws, Stream,
    kernel::{UNLIMITED, lock},
};

/// The faults that are in effect, as far as they exempt something from a guarantee.
#[derive(Clone, Debug, Default)]
pub(super) struct Impaired {
    /// The hosts that are down, have a hung disk, or lack a link to another host.
    pub(super) hosts: BTreeSet<u64>,
    /// The replicas whose state machine is blocked.
    pub(super) blocked: BTreeSet<(u64, GroupId)>,
    /// The replicas that the application does not reopen.
    pub(super) stopped: BTreeSet<(u64, GroupId)>,
    /// The hosts whose snapshot threads hang.
    pub(super) snapshots: BTreeSet<u64>,
    pub(super) is_overloaded: bool,
    /// Whether some groups may have no quorum with space.
    pub(super) are_disks_full: bool,
}

/// Converts a setting in which zero means unlimited.
pub(super) fn limit(setting: u64) -> u64 {
    if setting == 0 { UNLIMITED } else { setting }
}

/// Ends all faults of the network, the disks and the threads.
pub(super) fn heal(hosts: &mut Hosts, settings: &Settings) {
    (hosts.links, hosts.job_delay) = (Links::default(), Duration::from_micros(200));
    for host in hosts.ids() {
        hosts.disk(host).set_capacity(limit(settings.disk_capacity));
        hosts.set_disk_bandwidth(host, limit(settings.disk_bandwidth));
        set_links(hosts, host, limit(settings.link_bandwidth));
    }
}

fn set_links(hosts: &mut Hosts, host: u64, bytes_per_second: u64) {
    for other in hosts.ids() {
        hosts.set_link_bandwidth(host, other, bytes_per_second);
        hosts.set_link_bandwidth(other, host, bytes_per_second);
    }
}

/// Converts an argument to a host ID.
fn host_of(hosts: &Hosts, arg: u64) -> u64 {
    arg.saturating_sub(1) % hosts.ids().len() as u64 + 1
}

fn hosts_in(hosts: &Hosts, mask: u64) -> Vec<u64> {
    hosts.ids().into_iter().filter(|id| (mask >> (id - 1)) & 1 == 1).collect()
}

pub(super) fn execute(hosts: &mut Hosts, load: &Load, settings: &Settings, step: &Step) {
    let [first, second] = step.args.map(u64::from);
    let host = host_of(hosts, first);
    let event = match step.action {
        Action::Start => {
            let mut stopped = hosts_in(hosts, first);
            stopped.retain(|&host| hosts.host(host).is_none());
            for host in stopped {
                hosts.note("restarts", host);
                hosts.start(host);
            }
            return;
        }
        Action::Heal => {
            heal(hosts, settings);
            "faults healed"
        }
        Action::Overload => load.overload(hosts, first),
        Action::Move => load.move_replica(hosts, GroupId(first), second),
        Action::Create => load.create(hosts, host),
        Action::Delete => load.delete(hosts, GroupId(first)),
        action => {
            let impaired = &mut *load.impaired();
            let event = of_network(hosts, impaired, action, [first, second])
                .or_else(|| of_disk(hosts, impaired, action, [first, second]))
                .or_else(|| of_process(hosts, impaired, action, [first, second]));
            event.expect("every action is handled")
        }
    };
    hosts.note(event, step);
}

fn of_network(
    hosts: &mut Hosts,
    impaired: &mut Impaired,
    action: Action,
    [first, second]: [u64; 2],
) -> Option<&'static str> {
    let host = host_of(hosts, first);
    Some(match action {
        Action::Mute | Action::Deafen | Action::Isolate => {
            for other in hosts_in(hosts, second) {
                hosts.links.cut.extend((action != Action::Deafen).then_some((host, other)));
                hosts.links.cut.extend((action != Action::Mute).then_some((other, host)));
            }
            impaired.hosts.insert(host);
            "partitions"
        }
        Action::Cut => {
            let other = host_of(hosts, second);
            hosts.links.cut.extend([(host, other), (other, host)]);
            impaired.hosts.extend([host, other]);
            "links cut"
        }
        Action::FalseExit => {
            hosts_in(hosts, second).into_iter().for_each(|to| hosts.report_exit(to, host));
            "false reports of an exit"
        }
        Action::Loss => {
            hosts.links.loss_percent = first;
            "periods of frame loss"
        }
        Action::Duplicates => {
            hosts.links.duplicate_percent = first;
            "periods of late duplicates"
        }
        Action::Latency => {
            hosts.links.jitter = Duration::from_millis(first);
            "periods of high latency"
        }
        Action::SlowLinks => {
            set_links(hosts, host, second);
            impaired.hosts.insert(host);
            "periods of low bandwidth"
        }
        _ => return None,
    })
}

fn of_disk(
    hosts: &mut Hosts,
    impaired: &mut Impaired,
    action: Action,
    [first, second]: [u64; 2],
) -> Option<&'static str> {
    let host = host_of(hosts, first);
    let disk = hosts.disk(host);
    Some(match action {
        Action::CrashInWrite => {
            disk.halt_after(disk.ops() + second.saturating_sub(1));
            "power failures during a write"
        }
        Action::DiskFails => {
            disk.fail_at(disk.ops() + second, Fault::Io);
            "I/O errors"
        }
        Action::Corrupt => {
            corrupt(hosts, &mut Draws::new(Dice::new(second), Stream::Crash, 0), host)
        }
        Action::Stall => {
            hosts.stall(host, Duration::from_millis(second));
            "log stalls"
        }
        Action::HangDisk => {
            hosts.set_disk_bandwidth(host, 0);
            impaired.hosts.insert(host);
            "hung disks"
        }
        Action::DiskFull => {
            disk.set_capacity(disk.used() + second);
            impaired.hosts.insert(host);
            "full disks"
        }
        Action::FillDisk => {
            disk.set_capacity(disk.used() + second);
            impaired.are_disks_full = true;
            "periods with one small disk"
        }
        Action::FillDisks => {
            let disks = hosts.ids().into_iter().map(|host| hosts.disk(host));
            disks.for_each(|disk| disk.set_capacity(disk.used() + first));
            impaired.are_disks_full = true;
            "periods with all disks full"
        }
        _ => return None,
    })
}

fn of_process(
    hosts: &mut Hosts,
    impaired: &mut Impaired,
    action: Action,
    [first, second]: [u64; 2],
) -> Option<&'static str> {
    let host = host_of(hosts, first);
    let replica = |hosts: &Hosts, group: u64| hosts.host(host)?.group::<Ledger>(group).ok();
    Some(match action {
        Action::Kill => {
            hosts.kill(host);
            impaired.hosts.insert(host);
            "processes killed"
        }
        Action::Crash | Action::CrashAll => {
            let all = if action == Action::Crash { vec![host] } else { hosts.ids() };
            all.iter().for_each(|&host| hosts.crash(host));
            impaired.hosts.extend(all);
            "power failures"
        }
        Action::Restart => {
            hosts.crash(host);
            hosts.start(host);
            "restarts"
        }
        Action::Pause => {
            hosts.pause(host, Duration::from_millis(second));
            "processes paused"
        }
        Action::SlowJobs => {
            hosts.job_delay = Duration::from_millis(first);
            "periods of slow jobs"
        }
        Action::Block => {
            hosts.block(host, second);
            impaired.blocked.insert((host, GroupId(second)));
            "state machines blocked"
        }
        Action::Stop => {
            if let Some(raft) = replica(hosts, second) {
                hosts.spawn(async move { drop(raft.shutdown().await) });
            }
            impaired.stopped.insert((host, GroupId(second)));
            "replicas stopped permanently"
        }
        Action::HangSnapshots => {
            for group in LARGE_GROUPS {
                hosts.set_costs(host, group, |costs| costs.snapshot = Duration::from_secs(3_600));
                if let Some(raft) = replica(hosts, group) {
                    hosts.spawn(async move { drop(raft.snapshot_now().await) });
                }
            }
            impaired.snapshots.insert(host);
            "hung snapshots"
        }
        Action::GrowSnapshots => {
            let bytes = usize::try_from(first).unwrap_or(usize::MAX);
            for host in hosts.ids() {
                for group in 1..=GROUPS_MAX {
                    hosts.set_costs(host, group, |costs| costs.snapshot_bytes = bytes);
                }
            }
            "periods of large snapshots"
        }
        _ => return None,
    })
}

/// Corrupts a segment, a snapshot or the first copy of the registry while the host is down.
fn corrupt(hosts: &mut Hosts, draws: &mut Draws, host: u64) -> &'static str {
    hosts.crash(host);
    lock(&hosts.checker).replicas.on_corruption(host);
    let disk = hosts.disk(host);
    let mut files = disk.files();
    files.retain(|path| path.extension().is_some_and(|it| it == "wal" || it == "snap"));
    // The second copy is behind the first if the host was writing.
    let [first, second] = ["data/registry-1", "data/registry-2"].map(std::path::PathBuf::from);
    let all = disk.files();
    if all.contains(&first)
        && all.contains(&second)
        && disk.content(&first) == disk.content(&second)
    {
        files.push(if draws.percent(50) { first } else { second });
    }
    if files.is_empty() {
        return "power failures";
    }
    let path = draws.pick(&files);
    let content = disk.content(path);
    let used = content.iter().rposition(|&byte| byte != 0).unwrap_or(0) as u64;
    let offset = draws.within(0..=used);
    if draws.percent(50) {
        disk.flip_bit(path, offset * 8 + draws.below(8));
        return "bits flipped";
    }
    let block = *draws.pick(&[512, 4096]);
    let start = offset - offset % block;
    let garbage =
        (start..(start + block).min(content.len() as u64)).map(|_| draws.bits().to_le_bytes()[0]);
    disk.overwrite(path, start, &garbage.collect::<Vec<u8>>());
    "sectors corrupted"
}
