//! What a server tells the service manager that has started it: see `sd_notify(3)`.

use std::{env, io, os::unix::net::UnixDatagram};

/// Says that the server has started. Nothing happens where nobody wants to know.
pub(crate) fn tell_ready() {
    let Some(socket) = env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = notify(&socket.to_string_lossy(), b"READY=1") {
        tracing::warn!(%error, "failed to send the readiness notification to the service manager");
    }
}

/// Sends a state to a socket: a path, or a name that begins with `@`.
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
    fn the_service_manager_is_told() {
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
