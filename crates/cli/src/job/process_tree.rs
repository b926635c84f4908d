//! Signals a process, the process group that it leads, and their descendants.
//!
//! Descendants are found through `/proc`. Delivery errors are ignored: the process has exited or
//! belongs to another user.

use std::{collections::BTreeSet, fs, mem, process};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

/// Bounds the search if a process that cannot be stopped keeps forking.
const SCANS_MAX: usize = 8;

/// The processes of a command.
pub(super) struct ProcessTree {
    root: Pid,
    /// The ID and start time of each member at the last scan. A member stays known after its parent
    /// exits, and the start time guards against reuse of its ID.
    members: BTreeSet<(i32, u64)>,
}

impl ProcessTree {
    pub(super) fn new(root: Pid) -> Self {
        Self { root, members: BTreeSet::new() }
    }

    /// Updates the members, and returns whether they have changed.
    pub(super) fn scan(&mut self) -> bool {
        let root = self.root.as_raw_nonzero().get();
        let is_known = |it: &Process| {
            it.id == root || it.group == root || self.members.contains(&(it.id, it.started))
        };
        let (mut pending, mut others): (Vec<_>, Vec<_>) =
            processes().into_iter().partition(is_known);
        let previous = mem::take(&mut self.members);
        while let Some(member) = pending.pop() {
            self.members.insert((member.id, member.started));
            pending.extend(others.extract_if(.., |other| other.parent == member.id));
        }
        self.members != previous
    }

    /// Sends `signal` to the root and to the members found by the last scan.
    pub(super) fn signal(&self, signal: Signal) {
        kill_process(self.root, signal).unwrap_or_default();
        let members = self.members.iter().filter_map(|(id, _)| Pid::from_raw(*id));
        for pid in members.filter(|pid| *pid != self.root) {
            kill_process(pid, signal).unwrap_or_default();
        }
    }

    /// Kills all members. They are stopped first, so that none forks after the last scan.
    pub(super) fn kill(&mut self) {
        self.scan();
        for _ in 0..SCANS_MAX {
            self.signal(Signal::STOP);
            if !self.scan() {
                break;
            }
        }
        kill_process_group(self.root, Signal::KILL).unwrap_or_default();
        self.signal(Signal::KILL);
    }
}

/// Lists all processes. Returns none if `/proc` is missing or belongs to another PID namespace.
fn processes() -> Vec<Process> {
    let own_id = process::id().to_string();
    if !fs::read_link("/proc/self").is_ok_and(|link| link.as_os_str() == own_id.as_str()) {
        return Vec::new();
    }
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let stats = entries.filter_map(|entry| fs::read(entry.path().join("stat")).ok());
    stats.filter_map(|stat| Process::parse(&String::from_utf8_lossy(&stat))).collect()
}

#[derive(Debug, PartialEq)]
struct Process {
    id: i32,
    parent: i32,
    group: i32,
    started: u64,
}

impl Process {
    /// Parses `ID (NAME) STATE PARENT GROUP ...`; see `proc_pid_stat(5)`.
    fn parse(stat: &str) -> Option<Self> {
        let id = stat.split_once(' ')?.0.parse().ok()?;
        let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(1);
        Some(Self {
            id,
            parent: fields.next()?.parse().ok()?,
            group: fields.next()?.parse().ok()?,
            started: fields.nth(16)?.parse().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_name_may_resemble_other_fields() {
        let process = Process::parse("7 (a) S 1 1) R 5 6 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 99 0");
        assert_eq!(process, Some(Process { id: 7, parent: 5, group: 6, started: 99 }));
    }
}
