//! Raw requests, for behavior that client libraries cannot produce.

use std::{
    io::{Read, Write},
    net::TcpStream,
};

/// The complete response to a `GET` request.
pub(crate) fn get(endpoint: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(endpoint).unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

/// The value of one metric from `/metrics`.
pub(crate) fn metric(endpoint: &str, name: &str) -> u64 {
    let text = get(endpoint, "/metrics");
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap().parse().unwrap()
}

/// Requests all keys through the JSON gateway, and does not read the response.
pub(crate) fn request_all_keys_as_json(endpoint: &str) -> TcpStream {
    let mut connection = TcpStream::connect(endpoint).unwrap();
    let body = r#"{"key":"AA==","range_end":"AA=="}"#;
    let head = "POST /v3/kv/range HTTP/1.1\r\nhost: localhost\r\nconnection: close";
    write!(connection, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
    connection
}

/// Requests all keys over HTTP/2, and does not read the response.
pub(crate) fn request_all_keys(endpoint: &str) -> TcpStream {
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
