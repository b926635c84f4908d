//! A blocking `Maintenance.Status` request.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use super::etcd;
use super::h2::{Conn, Event};

/// Returns the status of the member at `addr`.
pub(crate) fn status_of(addr: SocketAddr) -> Result<etcd::Status, String> {
    let mut s =
        TcpStream::connect_timeout(&addr, Duration::from_secs(2)).map_err(|e| e.to_string())?;
    s.set_read_timeout(Some(Duration::from_secs(5))).map_err(|e| e.to_string())?;
    let mut c = Conn::new(&addr.to_string());
    let mut buf = vec![0; 65536];
    let mut response = None;
    let mut end = None;
    let mut is_sent = false;
    while end.is_none() {
        if c.can_open() && !is_sent {
            c.open(etcd::STATUS, &[], true, 0);
            is_sent = true;
        }
        s.write_all(&c.out).map_err(|e| e.to_string())?;
        c.out.clear();
        let n = s.read(&mut buf).map_err(|e| e.to_string())?;
        if n == 0 {
            return Err("connection closed".into());
        }
        c.feed(&buf[..n], &mut |e| match e {
            Event::Message { data, .. } => response = Some(etcd::status(data)),
            Event::End { status, message, .. } => end = Some((status, message)),
        })
        .map_err(|e| e.0.to_string())?;
    }
    match (response, end) {
        (Some(a), Some((0, _))) => Ok(a),
        (_, Some((s, m))) => Err(format!("grpc {s}: {}", m.unwrap_or_default())),
        _ => Err("no response".into()),
    }
}
