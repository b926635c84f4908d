//! The clocks and socket options that differ between operating systems, and locking.

use std::{
    io,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use socket2::SockRef;

/// Locks `mutex`, even if a thread has panicked while holding it.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns a lower bound of the time since boot that [`std::time::Instant`] has not counted because
/// the system was suspended.
#[cfg(any(target_os = "linux", target_os = "android"))]
pub(crate) fn suspended() -> Duration {
    use rustix::time::{ClockId, clock_gettime};

    let read = |clock| Duration::try_from(clock_gettime(clock)).unwrap_or_default();
    // This order avoids counting the time between the two calls as suspension.
    read(ClockId::Boottime).saturating_sub(read(ClockId::Monotonic))
}

/// `Instant` reads `CLOCK_UPTIME_RAW`. `CLOCK_MONOTONIC_RAW` has the same rate and includes sleep.
#[cfg(target_vendor = "apple")]
pub(crate) fn suspended() -> Duration {
    use nix::{libc, time::ClockId};

    let read = |id| Duration::from(ClockId::from_raw(id).now().expect("macOS 10.12 has the clock"));
    // This order avoids counting the time between the two calls as suspension.
    read(libc::CLOCK_MONOTONIC_RAW).saturating_sub(read(libc::CLOCK_UPTIME_RAW))
}

/// On Windows, `Instant` reads `QueryPerformanceCounter`, which includes standby and hibernation.
/// Other systems are not supported.
#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
pub(crate) const fn suspended() -> Duration {
    Duration::ZERO
}

/// Closes a connection whose data stays unacknowledged for `limit`. By default the kernel
/// retransmits for 15 minutes. An idle connection is probed, which also keeps firewalls from
/// forgetting it. The limit applies to the probes too, so they start early enough to be repeated.
#[cfg(target_os = "linux")]
pub(crate) fn detect_dead_peer(socket: &SockRef<'_>, limit: Duration) -> io::Result<()> {
    let interval = Duration::from_secs(1);
    let keepalive = socket2::TcpKeepalive::new().with_time((limit / 2).max(interval));
    socket.set_tcp_keepalive(&keepalive.with_interval(interval))?;
    socket.set_tcp_user_timeout(Some(limit))
}

/// Probes a connection after `limit` of silence. Other systems lack `TCP_USER_TIMEOUT`, so a
/// connection with unacknowledged data lasts until their retransmission limit.
#[cfg(not(target_os = "linux"))]
pub(crate) fn detect_dead_peer(socket: &SockRef<'_>, limit: Duration) -> io::Result<()> {
    let keepalive = socket2::TcpKeepalive::new().with_time(limit);
    #[cfg(any(target_vendor = "apple", windows))]
    let keepalive = keepalive.with_interval(Duration::from_secs(1));
    socket.set_tcp_keepalive(&keepalive)
}

#[cfg(test)]
mod tests {
    use socket2::{Domain, Socket, Type};

    use super::*;

    #[test]
    fn the_system_accepts_the_options_for_dead_peer_detection() {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let limit = Duration::from_secs(5);
        detect_dead_peer(&SockRef::from(&socket), limit).unwrap();
        #[cfg(target_os = "linux")]
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(limit));
        assert!(socket.keepalive().unwrap());
    }
}
