//! Load by key prefix, client and user, for `kontiki top`.
//!
//! Finished requests are sampled and weighted. Reports cover the last few seconds.

use std::{
    collections::BTreeMap,
    mem,
    net::{IpAddr, SocketAddr},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use crate::{
    proto::kontikipb::{TopEntry, TopKind, TopResponse},
    telemetry::{
        heavy_hitters::{HeavyHitters, Load},
        trace::{Notes, Subject},
    },
};

/// The window length. A report covers the current and the previous window.
const WINDOW: Duration = Duration::from_secs(5);

/// The sampling period for the request with this number in its window. Periods are prime to avoid
/// aliasing with round-robin clients.
const fn sampling_period(number: u64) -> u64 {
    match number {
        ..1_000 => 1,
        1_000..32_000 => 31,
        _ => 211,
    }
}

/// The number of prefix depths: `/registry/`, `/registry/pods/`, `/registry/pods/default/`.
const DEPTHS: usize = 3;

/// The load of one server.
#[derive(Debug)]
pub(crate) struct Top {
    /// The number of requests in the current window.
    calls: AtomicU64,
    windows: Mutex<Windows>,
}

#[derive(Debug)]
struct Windows {
    began: Instant,
    current: Window,
    /// The previous window and its duration.
    last: Option<(Window, Duration)>,
}

#[derive(Clone, Debug, Default)]
struct Window {
    total: Load,
    prefixes: [HeavyHitters; DEPTHS],
    clients: HeavyHitters,
    users: HeavyHitters,
}

impl Top {
    pub(crate) fn new() -> Self {
        let windows = Windows { began: Instant::now(), current: Window::default(), last: None };
        Self { calls: AtomicU64::new(0), windows: Mutex::new(windows) }
    }

    /// Records a finished request if it is sampled.
    pub(crate) fn note(
        &self,
        method: &'static str,
        notes: &Notes,
        (began, ended): (Instant, Instant),
    ) {
        let number = self.calls.fetch_add(1, Ordering::Relaxed);
        let weight = sampling_period(number);
        if !number.is_multiple_of(weight) {
            return;
        }
        let size = |bytes: usize| u64::try_from(bytes).unwrap_or(u64::MAX);
        let took = ended.saturating_duration_since(began);
        let load = Load {
            requests: 1,
            request_bytes: size(notes.request_bytes),
            answer_bytes: size(notes.answer_bytes),
            microseconds: took.as_micros().try_into().unwrap_or(u64::MAX),
        };
        let mut windows = self.windows.lock().unwrap_or_else(PoisonError::into_inner);
        if windows.rotate(ended) {
            self.calls.store(0, Ordering::Relaxed);
        }
        windows.current.add(method, notes, load.times(weight));
    }

    /// Returns the recent windows and their total duration.
    fn read(&self, now: Instant) -> (Vec<Window>, Duration) {
        let mut windows = self.windows.lock().unwrap_or_else(PoisonError::into_inner);
        if windows.rotate(now) {
            self.calls.store(0, Ordering::Relaxed);
        }
        let time = now.saturating_duration_since(windows.began);
        let last = windows.last.clone();
        let before = last.as_ref().map_or(Duration::ZERO, |(_, time)| *time);
        let all = last.map(|(window, _)| window).into_iter().chain([windows.current.clone()]);
        (all.collect(), time + before)
    }
}

impl Windows {
    /// Starts a new window if the current one has expired, and returns whether it did.
    fn rotate(&mut self, now: Instant) -> bool {
        let time = now.saturating_duration_since(self.began);
        let is_due = WINDOW <= time;
        if is_due {
            let ended = mem::take(&mut self.current);
            // Discard a stale window.
            self.last = (time < 2 * WINDOW).then_some((ended, time));
            self.began = now;
        }
        is_due
    }
}

impl Window {
    fn add(&mut self, method: &'static str, notes: &Notes, load: Load) {
        self.total.add(load);
        if let Subject::Keys(key, _) = &notes.subject {
            let ends = prefixes(key);
            for (prefixes, end) in self.prefixes.iter_mut().zip(ends) {
                prefixes.add(&key[..end], method, load);
            }
        }
        if let Some(client) = notes.client {
            self.clients.add(&host(client), method, load);
        }
        if let Some(user) = &notes.user {
            self.users.add(user.as_bytes(), method, load);
        }
    }

    fn sketch(&self, kind: TopKind, depth: usize) -> &HeavyHitters {
        match kind {
            TopKind::Prefix => &self.prefixes[depth.clamp(1, DEPTHS) - 1],
            TopKind::Client => &self.clients,
            TopKind::User => &self.users,
        }
    }
}

/// Identifies a client by IP address, because each connection has a different port.
fn host(client: SocketAddr) -> [u8; 16] {
    match client.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

/// Converts a tracked name for a report. Formatting an address is too slow for each request.
fn reported_name(kind: TopKind, name: &[u8]) -> Vec<u8> {
    match (kind, <[u8; 16]>::try_from(name)) {
        (TopKind::Client, Ok(host)) => IpAddr::from(host).to_canonical().to_string().into_bytes(),
        _ => name.to_vec(),
    }
}

/// The end offset of a key's prefix at each depth. The separator is `/`, falling back to `:` and
/// then `.`. Without one, the prefix ends before the first digit, which groups numbered keys.
fn prefixes(key: &[u8]) -> [usize; DEPTHS] {
    let separator = (*b"/:.").into_iter().find(|it| key.iter().skip(1).any(|byte| byte == it));
    let Some(separator) = separator else {
        let name = key.iter().take_while(|byte| !byte.is_ascii_digit()).count();
        return [if name == 0 { key.len() } else { name }; DEPTHS];
    };
    // Ignore a leading separator.
    let places = key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == separator);
    let mut ends = places.map(|(at, _)| at + 1);
    let mut last = key.len();
    std::array::from_fn(|_| {
        last = ends.next().unwrap_or(last);
        last
    })
}

impl Top {
    /// The load of the last few seconds, without a response header.
    pub(crate) fn report(&self, depth: u32) -> TopResponse {
        let depth = usize::try_from(depth).unwrap_or(DEPTHS);
        let depth = if depth == 0 { 2 } else { depth };
        let (windows, time) = self.read(Instant::now());
        let mut entries = BTreeMap::<_, Load>::new();
        let mut total = Load::default();
        for window in &windows {
            total.add(window.total);
            for kind in [TopKind::Prefix, TopKind::Client, TopKind::User] {
                for (name, hitter) in window.sketch(kind, depth).all() {
                    for (method, load) in &hitter.by_method {
                        let name = (kind as i32, reported_name(kind, name), *method);
                        entries.entry(name).or_default().add(*load);
                    }
                }
            }
        }
        let entries = entries.into_iter().map(|((kind, name, method), load)| TopEntry {
            kind,
            name: name.into(),
            method: method.to_owned(),
            ..entry(load)
        });
        let microseconds = time.as_micros().try_into().unwrap_or(u64::MAX);
        TopResponse {
            header: None,
            microseconds,
            total: Some(entry(total)),
            entries: entries.collect(),
        }
    }
}

fn entry(load: Load) -> TopEntry {
    let Load { requests, request_bytes, answer_bytes, microseconds } = load;
    TopEntry { requests, request_bytes, answer_bytes, microseconds, ..TopEntry::default() }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn key_prefixes_are_split_at_separators() {
        let parts = |key: &'static str| prefixes(key.as_bytes()).map(|end| &key[..end]);
        assert_eq!(
            parts("/registry/pods/default/a"),
            ["/registry/", "/registry/pods/", "/registry/pods/default/"]
        );
        assert_eq!(parts("/registry/pods/"), ["/registry/", "/registry/pods/", "/registry/pods/"]);
        assert_eq!(parts("a/b"), ["a/", "a/", "a/"]);
        assert_eq!(parts("user:7:name"), ["user:", "user:7:", "user:7:"]);
        assert_eq!(parts("key0017"), ["key"; 3]);
        assert_eq!(parts("0017"), ["0017"; 3]);
        assert_eq!(parts("/"), ["/"; 3]);
        assert_eq!(parts(""), [""; 3]);
    }

    #[test]
    fn clients_are_reported_by_ip_address() {
        let (top, now) = (Top::new(), Instant::now());
        for client in ["192.0.2.1:1", "[::ffff:192.0.2.1]:2", "[::1]:3"] {
            let notes = Notes { client: client.parse().ok(), ..Notes::default() };
            top.note("Put", &notes, (now, now));
        }
        let entries = top.report(0).entries.into_iter();
        let clients: Vec<_> = entries.map(|entry| (entry.name, entry.requests)).collect();
        assert_eq!(clients, [(Bytes::from("192.0.2.1"), 2), (Bytes::from("::1"), 1)]);
    }

    #[test]
    fn the_report_covers_only_the_last_seconds() {
        let top = Top::new();
        let began = top.windows.lock().unwrap().began;
        let notes = Notes {
            subject: Subject::Keys(Bytes::from_static(b"/a/b/c"), Bytes::new()),
            request_bytes: 10,
            ..Notes::default()
        };
        let note = |seconds: u64| {
            let ended = began + Duration::from_secs(seconds);
            top.note("Put", &notes, (ended - Duration::from_millis(3), ended));
        };
        let requests = |seconds: u64| {
            let (windows, time) = top.read(began + Duration::from_secs(seconds));
            (windows.iter().map(|window| window.total.requests).sum::<u64>(), time.as_secs())
        };
        (0..50_000).for_each(|_| note(1));
        let (count, time) = requests(2);
        assert!((49_000..=51_000).contains(&count), "{count}");
        assert_eq!(time, 2);
        assert_eq!(requests(6), (count, 6), "the window that has just ended");
        note(7);
        assert_eq!(requests(8), (count + 1, 8));
        assert_eq!(requests(12), (1, 6));
        assert_eq!(requests(100).0, 0);
    }
}
