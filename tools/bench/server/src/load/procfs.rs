//! Counters of the server processes, this process, the disk and the machine, from /proc and /sys.

use std::fs::read_to_string;
use std::time::Instant;

use kontiki_test_support::procfs;

#[derive(Default, Clone, Debug)]
pub(crate) struct Proc {
    pub(crate) pid: u32,
    pub(crate) cpu_s: f64,
    pub(crate) user_s: f64,
    pub(crate) rss_kb: u64,
    pub(crate) peak_rss_kb: u64,
    pub(crate) write_bytes: u64,
    pub(crate) ctx: u64,
}

#[derive(Debug)]
pub(crate) struct Sample {
    pub(crate) at: Instant,
    pub(crate) procs: Vec<Proc>,
    pub(crate) own: Proc,
    pub(crate) disk_writes: u64,
    pub(crate) disk_bytes: u64,
    pub(crate) disk_flushes: u64,
    /// (busy, all, steal) ticks of the machine.
    pub(crate) cpu: (u64, u64, u64),
}

fn field(text: &str, name: &str) -> u64 {
    text.lines()
        .find_map(|l| l.strip_prefix(name))
        .and_then(|r| r.split_whitespace().next())
        .and_then(|v| v.parse().ok())
        .unwrap_or(0)
}

pub(crate) fn proc_sample(pid: u32) -> Proc {
    let tick = rustix::param::clock_ticks_per_second() as f64;
    let mut p = Proc { pid, ..Proc::default() };
    if let Ok(s) = read_to_string(format!("/proc/{pid}/stat"))
        && let Some(rest) = s.rsplit(')').next()
    {
        let f: Vec<&str> = rest.split_whitespace().collect();
        let get = |i: usize| f.get(i).and_then(|v| v.parse::<u64>().ok()).unwrap_or(0) as f64;
        p.user_s = get(11) / tick;
        p.cpu_s = (get(11) + get(12)) / tick;
    }
    p.rss_kb = procfs::status(pid, "VmRSS").unwrap_or(0);
    p.peak_rss_kb = procfs::status(pid, "VmHWM").unwrap_or(0);
    if let Ok(s) = read_to_string(format!("/proc/{pid}/io")) {
        p.write_bytes = field(&s, "write_bytes:");
    }
    if let Ok(dir) = std::fs::read_dir(format!("/proc/{pid}/task")) {
        for t in dir.flatten() {
            if let Ok(s) = read_to_string(t.path().join("status")) {
                p.ctx += field(&s, "voluntary_ctxt_switches:")
                    + field(&s, "nonvoluntary_ctxt_switches:");
            }
        }
    }
    p
}

impl Sample {
    pub(crate) fn take(pids: &[u32], disk: &str) -> Self {
        let mut s = Self {
            at: Instant::now(),
            procs: pids.iter().map(|&p| proc_sample(p)).collect(),
            own: proc_sample(std::process::id()),
            disk_writes: 0,
            disk_bytes: 0,
            disk_flushes: 0,
            cpu: (0, 0, 0),
        };
        if let Ok(t) = read_to_string(format!("/sys/class/block/{disk}/stat")) {
            let f: Vec<u64> = t.split_whitespace().filter_map(|v| v.parse().ok()).collect();
            s.disk_writes = f.get(4).copied().unwrap_or(0);
            s.disk_bytes = f.get(6).copied().unwrap_or(0) * 512;
            s.disk_flushes = f.get(15).copied().unwrap_or(0);
        }
        if let Ok(t) = read_to_string("/proc/stat") {
            let f: Vec<u64> = t
                .lines()
                .next()
                .unwrap_or("")
                .split_whitespace()
                .filter_map(|v| v.parse().ok())
                .collect();
            let all: u64 = f.iter().take(8).sum();
            let idle = f.get(3).copied().unwrap_or(0) + f.get(4).copied().unwrap_or(0);
            s.cpu = (all - idle, all, f.get(7).copied().unwrap_or(0));
        }
        s
    }
}
