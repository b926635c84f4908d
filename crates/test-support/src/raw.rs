//! Blocking HTTP requests on plain sockets, including those that client libraries cannot produce.

use std::{
    io::{self, Read as _, Write as _},
    net::{TcpStream, ToSocketAddrs},
    str::FromStr,
    time::Duration,
};

const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a request on a new connection. `head` is the request line and any headers, without the
/// last line break. `Connection: close` and the body's length are added.
pub fn send(to: impl ToSocketAddrs, head: &str, body: &[u8]) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(to)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let head = format!("{head}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len());
    stream.write_all(&[head.as_bytes(), body].concat())?;
    Ok(stream)
}

/// Like [`send`], and returns the complete response.
pub fn exchange(to: impl ToSocketAddrs, head: &str, body: &[u8]) -> io::Result<String> {
    let mut response = Vec::new();
    send(to, head, body)?.read_to_end(&mut response)?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

/// The complete response to a `GET` request.
pub fn try_get(to: impl ToSocketAddrs, path: &str) -> io::Result<String> {
    exchange(to, &format!("GET {path} HTTP/1.1\r\nhost: localhost"), &[])
}

/// Like [`try_get`], from a server that must respond.
pub fn get(to: impl ToSocketAddrs, path: &str) -> String {
    try_get(to, path).unwrap()
}

/// The value of a metric, if the server responds and has it. `name` includes any labels.
pub fn try_metric<T: FromStr>(to: impl ToSocketAddrs, name: &str) -> Option<T> {
    // With HTTP/1.1, a chunk boundary could split the line.
    let text = exchange(to, "GET /metrics HTTP/1.0", &[]).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?.parse().ok()
}

/// The value of a metric that must exist.
pub fn metric(to: impl ToSocketAddrs, name: &str) -> u64 {
    try_metric(to, name).unwrap_or_else(|| panic!("cannot read the metric {name}"))
}

/// Requests all keys through the JSON gateway, and does not read the response.
pub fn request_all_keys_as_json(endpoint: &str) -> TcpStream {
    let head = "POST /v3/kv/range HTTP/1.1\r\nhost: localhost";
    send(endpoint, head, br#"{"key":"AA==","range_end":"AA=="}"#).unwrap()
}

/// Requests all keys over HTTP/2, and does not read the response.
pub fn request_all_keys(endpoint: &str) -> TcpStream {
    let frame = |kind: u8, flags: u8, stream: u8, content: &[u8]| {
        let length = u32::try_from(content.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, stream], content].concat()
    };
    let mut fields = Vec::new();
    for (name, value) in [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", "/etcdserverpb.KV/Range"),
        (":authority", "x"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ] {
        for text in [name, value] {
            if text == name {
                fields.push(0); // a literal without indexing
            }
            fields.push(u8::try_from(text.len()).unwrap());
            fields.extend(text.as_bytes());
        }
    }
    let request = [0, 0, 0, 0, 6, 0x0a, 1, 0, 0x12, 1, 0]; // all keys
    let mut stream = TcpStream::connect(endpoint).unwrap();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    let words = [preface, frame(4, 0, 0, &[]), frame(1, 4, 1, &fields), frame(0, 1, 1, &request)];
    stream.write_all(&words.concat()).unwrap();
    stream
}
