//! Notifications to the service manager that started the server. See `sd_notify(3)`.

use std::{env, io, os::unix::net::UnixDatagram};

/// Reports that the server is ready. Does nothing if `NOTIFY_SOCKET` is not set.
pub(crate) fn notify_ready() {
    let Some(socket) = env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = notify(&socket.to_string_lossy(), b"READY=1") {
        tracing::warn!(%error, "failed to send the readiness notification to the service manager");
    }
}

/// Sends a state to a socket, given as a path or as an abstract name that starts with `@`.
fn notify(socket: &str, state: &[u8]) -> io::Result<()> {
    let sender = UnixDatagram::unbound()?;
    #[cfg(target_os = "linux")]
    if let Some(name) = socket.strip_prefix('@') {
        use std::os::{linux::net::SocketAddrExt as _, unix::net::SocketAddr};
        return sender.send_to_addr(state, &SocketAddr::from_abstract_name(name)?).map(drop);
    }
    sender.send_to(state, socket).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_manager_is_notified() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();
        notify(path.to_str().unwrap(), b"READY=1").unwrap();
        let mut state = [0; 16];
        let length = manager.recv(&mut state).unwrap();
        assert_eq!(&state[..length], b"READY=1");
        assert!(notify("/nowhere", b"READY=1").is_err());
    }
}
