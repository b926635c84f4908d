//! Injects random faults. Each run enables a random subset, so that no kind hides another.

use std::time::Duration;

use super::{Hosts, Links};
use crate::{
    Draws, Failure,
    disk::{Fault, Habits},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Kill,
    PowerFailure,
    PowerFailureDuringWrite,
    IoError,
    Partition,
    Loss,
    Duplication,
    Latency,
    Pause,
    Stall,
    SlowJobs,
    FullDisk,
    Corruption,
}

const KINDS: [Kind; 13] = [
    Kind::Kill,
    Kind::PowerFailure,
    Kind::PowerFailureDuringWrite,
    Kind::IoError,
    Kind::Partition,
    Kind::Loss,
    Kind::Duplication,
    Kind::Latency,
    Kind::Pause,
    Kind::Stall,
    Kind::SlowJobs,
    Kind::FullDisk,
    Kind::Corruption,
];

/// Runs the hosts under faults for `duration`, and then ends all faults.
pub(super) fn inject(
    hosts: &mut Hosts,
    draws: &mut Draws,
    duration: Duration,
) -> Result<(), Failure> {
    let kinds: Vec<Kind> = KINDS.into_iter().filter(|_| draws.percent(40)).collect();
    let (ids, interval) = (hosts.ids(), draws.log_uniform(300..=6_000));
    // A group cannot recover if a majority of its replicas are corrupt.
    let victim = *draws.pick(&ids);
    hosts
        .set_queue_bytes(usize::try_from(draws.log_uniform(4_000..=1 << 26)).unwrap_or(usize::MAX));
    for &host in &ids {
        let (copies_on_write, allocates_late) = (draws.percent(15), draws.percent(15));
        let forgets_directories = draws.percent(50);
        let habits =
            Habits { copies_on_write, allocates_late, forgets_directories, ..Habits::default() };
        hosts.disk(host).set_habits(habits);
    }
    while hosts.now() < duration {
        hosts.run_for(draws.millis(1..=interval))?;
        for &host in &ids {
            if hosts.host(host).is_none() && draws.percent(50) {
                hosts.note("restarts", host);
                hosts.start(host);
            }
        }
        if draws.percent(25) {
            heal(hosts);
        } else if !kinds.is_empty() {
            let kind = *draws.pick(&kinds);
            let host = if kind == Kind::Corruption { victim } else { *draws.pick(&ids) };
            inject_one(hosts, draws, kind, host);
        }
    }
    heal(hosts);
    for &host in &ids {
        hosts.disk(host).halt_after(u64::MAX);
        // A restart also cancels an injected I/O error that has not occurred yet.
        if hosts.host(host).is_none() || kinds.contains(&Kind::IoError) {
            hosts.crash(host);
            hosts.start(host);
        }
    }
    Ok(())
}

fn heal(hosts: &mut Hosts) {
    hosts.note("faults healed", ());
    (hosts.links, hosts.job_delay) = (Links::default(), Duration::from_micros(200));
    hosts.ids().into_iter().for_each(|host| hosts.disk(host).set_capacity(u64::MAX));
}

fn inject_one(hosts: &mut Hosts, draws: &mut Draws, kind: Kind, host: u64) {
    let disk = hosts.disk(host);
    let event = match kind {
        Kind::Kill => {
            hosts.kill(host);
            "processes killed"
        }
        Kind::PowerFailure => {
            let all = if draws.percent(20) { hosts.ids() } else { vec![host] };
            all.into_iter().for_each(|host| hosts.crash(host));
            "power failures"
        }
        Kind::PowerFailureDuringWrite => {
            disk.halt_after(disk.ops() + draws.log_uniform(1..=60) - 1);
            "power failures during a write"
        }
        Kind::IoError => {
            disk.fail_at(disk.ops() + draws.log_uniform(1..=60), Fault::Io);
            "I/O errors"
        }
        Kind::Partition => {
            let (outgoing, incoming) = *draws.pick(&[(true, true), (true, false), (false, true)]);
            for other in hosts.ids().into_iter().filter(|_| draws.percent(75)) {
                hosts.links.cut.extend(outgoing.then_some((host, other)));
                hosts.links.cut.extend(incoming.then_some((other, host)));
            }
            "partitions"
        }
        Kind::Loss => {
            hosts.links.loss_percent = draws.log_uniform(1..=40);
            "periods of frame loss"
        }
        Kind::Duplication => {
            hosts.links.duplicate_percent = draws.log_uniform(1..=40);
            "periods of late duplicates"
        }
        Kind::Latency => {
            hosts.links.jitter = draws.millis(1..=400);
            "periods of high latency"
        }
        Kind::Pause => {
            hosts.pause(host, draws.millis(100..=4_000));
            "processes paused"
        }
        Kind::Stall => {
            hosts.stall(host, draws.millis(100..=12_000));
            "disk stalls"
        }
        Kind::SlowJobs => {
            hosts.job_delay = draws.millis(1..=1_000);
            "periods of slow jobs"
        }
        Kind::FullDisk => {
            disk.set_capacity(disk.used() + draws.log_uniform(1..=100_000));
            "full disks"
        }
        Kind::Corruption => corrupt(hosts, draws, host),
    };
    hosts.note(event, host);
}

/// Corrupts a segment, a snapshot or the first copy of the registry while the host is down.
fn corrupt(hosts: &mut Hosts, draws: &mut Draws, host: u64) -> &'static str {
    hosts.crash(host);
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
