//! HPACK (RFC 7541), as much as a gRPC client needs: an encoder for a fixed set of request
//! headers, which go into the peer's dynamic table once and are one byte each after that
//! (as in grpc-go and tonic), and a full decoder for response headers.

#![expect(clippy::cast_possible_truncation, reason = "integers are encoded by truncation")]

use std::collections::VecDeque;

const STATIC: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];

/// Code lengths of the (canonical) Huffman code of RFC 7541, appendix B, symbols 0..=255.
const HUFF_LEN: [u8; 256] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28,
    28, 28, 28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5,
    5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6, 15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6,
    6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22,
    23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22,
    21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20,
    22, 22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19,
    21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22,
    22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,
];

#[derive(Debug)]
pub(crate) struct HpackError;

fn put_int(out: &mut Vec<u8>, first: u8, prefix_bits: u8, mut v: usize) {
    let max = (1usize << prefix_bits) - 1;
    if v < max {
        out.push(first | v as u8);
        return;
    }
    out.push(first | max as u8);
    v -= max;
    while v >= 128 {
        out.push((v % 128) as u8 | 128);
        v /= 128;
    }
    out.push(v as u8);
}

fn get_int(buf: &mut &[u8], prefix_bits: u8) -> Result<usize, HpackError> {
    let max = (1usize << prefix_bits) - 1;
    let (&first, mut rest) = buf.split_first().ok_or(HpackError)?;
    let mut v = first as usize & max;
    if v == max {
        let mut shift = 0;
        loop {
            let (&b, r) = rest.split_first().ok_or(HpackError)?;
            rest = r;
            if shift > 28 {
                return Err(HpackError);
            }
            v += ((b & 127) as usize) << shift;
            shift += 7;
            if b & 128 == 0 {
                break;
            }
        }
    }
    *buf = rest;
    Ok(v)
}

/// Encoder that never evicts: a handful of entries, well under the default 4096 bytes.
pub(crate) struct Encoder {
    table: Vec<(&'static str, String)>,
    size: usize,
    /// The table size that the peer allows.
    limit: usize,
    announce: Option<usize>,
}

impl Encoder {
    pub(crate) fn new() -> Self {
        Self { table: Vec::new(), size: 0, limit: 4096, announce: None }
    }

    /// The peer's SETTINGS_HEADER_TABLE_SIZE. To be called before the first request.
    pub(crate) fn set_limit(&mut self, n: usize) {
        if n < self.limit {
            self.limit = n;
            self.announce = Some(n);
            while self.size > n {
                let e = self.table.remove(0);
                self.size -= e.0.len() + e.1.len() + 32;
            }
        }
    }

    pub(crate) fn encode(&mut self, headers: &[(&'static str, &str)], out: &mut Vec<u8>) {
        if let Some(n) = self.announce.take() {
            put_int(out, 0x20, 5, n);
        }
        for &(name, value) in headers {
            if let Some(i) =
                STATIC.iter().position(|&(n, v)| n == name && v == value && !v.is_empty())
            {
                put_int(out, 0x80, 7, i + 1);
                continue;
            }
            if let Some(i) = self.table.iter().position(|(n, v)| *n == name && v == value) {
                put_int(out, 0x80, 7, 62 + self.table.len() - 1 - i);
                continue;
            }
            let cost = name.len() + value.len() + 32;
            let index = self.size + cost <= self.limit;
            let (first, bits) = if index { (0x40, 6) } else { (0x00, 4) };
            match STATIC.iter().position(|&(n, _)| n == name) {
                Some(i) => put_int(out, first, bits, i + 1),
                None => {
                    put_int(out, first, bits, 0);
                    put_int(out, 0, 7, name.len());
                    out.extend_from_slice(name.as_bytes());
                }
            }
            put_int(out, 0, 7, value.len());
            out.extend_from_slice(value.as_bytes());
            if index {
                self.table.push((name, value.to_string()));
                self.size += cost;
            }
        }
    }
}

struct Entry {
    name: Vec<u8>,
    value: Vec<u8>,
    /// Set for `grpc-status` with a number.
    status: Option<u32>,
}

impl Entry {
    fn new(name: Vec<u8>, value: Vec<u8>) -> Self {
        let status = status_of(&name, &value);
        Self { name, value, status }
    }
    fn cost(&self) -> usize {
        self.name.len() + self.value.len() + 32
    }
}

fn status_of(name: &[u8], value: &[u8]) -> Option<u32> {
    if name != b"grpc-status" {
        return None;
    }
    Some(std::str::from_utf8(value).ok().and_then(|s| s.parse().ok()).unwrap_or(2))
}

/// The fields of a response header block that the client uses.
#[derive(Default, Debug, PartialEq)]
pub(crate) struct Summary {
    pub(crate) grpc_status: Option<u32>,
    pub(crate) grpc_message: Option<String>,
    /// HTTP status when it isn't 200.
    pub(crate) http_error: Option<u32>,
}

pub(crate) struct Decoder {
    /// Newest first.
    table: VecDeque<Entry>,
    size: usize,
    limit: usize,
    huff: Huffman,
}

impl Decoder {
    pub(crate) fn new() -> Self {
        Self { table: VecDeque::new(), size: 0, limit: 4096, huff: Huffman::new() }
    }

    fn evict(&mut self) {
        while self.size > self.limit {
            match self.table.pop_back() {
                Some(e) => self.size -= e.cost(),
                None => break,
            }
        }
    }

    fn string(&self, buf: &mut &[u8]) -> Result<Vec<u8>, HpackError> {
        let huff = buf.first().ok_or(HpackError)? & 0x80 != 0;
        let n = get_int(buf, 7)?;
        if n > buf.len() {
            return Err(HpackError);
        }
        let (s, rest) = buf.split_at(n);
        *buf = rest;
        if huff { self.huff.decode(s) } else { Ok(s.to_vec()) }
    }

    fn record(out: &mut Summary, name: &[u8], value: &[u8]) {
        if let Some(s) = status_of(name, value) {
            out.grpc_status = Some(s);
        } else if name == b"grpc-message" {
            out.grpc_message = Some(String::from_utf8_lossy(value).into_owned());
        } else if name == b":status" && value != b"200" {
            out.http_error =
                Some(std::str::from_utf8(value).ok().and_then(|s| s.parse().ok()).unwrap_or(0));
        }
    }

    pub(crate) fn decode(&mut self, mut buf: &[u8]) -> Result<Summary, HpackError> {
        let mut out = Summary::default();
        while let Some(&b) = buf.first() {
            if b & 0x80 != 0 {
                // indexed
                let i = get_int(&mut buf, 7)?;
                if i == 0 {
                    return Err(HpackError);
                }
                if i <= 61 {
                    if (9..=14).contains(&i) {
                        let (n, v) = STATIC[i - 1];
                        Self::record(&mut out, n.as_bytes(), v.as_bytes());
                    }
                } else {
                    let e = self.table.get(i - 62).ok_or(HpackError)?;
                    if e.status.is_some() {
                        out.grpc_status = e.status;
                    } else if e.name == b"grpc-message" && !e.value.is_empty()
                        || e.name == b":status"
                    {
                        Self::record(&mut out, &e.name, &e.value);
                    }
                }
            } else if b & 0xe0 == 0x20 {
                // dynamic table size update
                let n = get_int(&mut buf, 5)?;
                if n > 4096 {
                    return Err(HpackError);
                }
                self.limit = n;
                self.evict();
            } else {
                // literal: 01 with indexing, 0000 without, 0001 never
                let index = b & 0xc0 == 0x40;
                let i = get_int(&mut buf, if index { 6 } else { 4 })?;
                let name = match i {
                    0 => self.string(&mut buf)?,
                    1..=61 => STATIC[i - 1].0.as_bytes().to_vec(),
                    _ => self.table.get(i - 62).ok_or(HpackError)?.name.clone(),
                };
                let value = self.string(&mut buf)?;
                Self::record(&mut out, &name, &value);
                if index {
                    let e = Entry::new(name, value);
                    self.size += e.cost();
                    self.table.push_front(e);
                    self.evict();
                }
            }
        }
        Ok(out)
    }
}

/// Huffman decoder: a binary tree walked bit by bit. Only literals use it, and servers send
/// those rarely, so it is not optimized.
struct Huffman {
    /// Children by bit; values >= LEAF are symbols.
    nodes: Vec<[u16; 2]>,
}

const LEAF: u16 = 0x8000;

impl Huffman {
    fn new() -> Self {
        let mut order: Vec<usize> = (0..256).collect();
        order.sort_by_key(|&s| (HUFF_LEN[s], s));
        let mut nodes = vec![[0u16; 2]];
        let (mut code, mut prev) = (0u32, 0u8);
        for s in order {
            let len = HUFF_LEN[s];
            code <<= len - prev;
            prev = len;
            let mut at = 0usize;
            for bit in (0..len).rev() {
                let b = (code >> bit) as usize & 1;
                if bit == 0 {
                    nodes[at][b] = LEAF | s as u16;
                } else {
                    if nodes[at][b] == 0 {
                        nodes.push([0, 0]);
                        nodes[at][b] = (nodes.len() - 1) as u16;
                    }
                    at = nodes[at][b] as usize;
                }
            }
            code += 1;
        }
        Self { nodes }
    }

    fn decode(&self, s: &[u8]) -> Result<Vec<u8>, HpackError> {
        let mut out = Vec::with_capacity(s.len() * 2);
        let mut at = 0usize;
        for &byte in s {
            for bit in (0..8).rev() {
                let next = self.nodes[at][(byte >> bit) as usize & 1];
                if next & LEAF != 0 {
                    out.push(next as u8);
                    at = 0;
                } else if next == 0 {
                    return Err(HpackError); // EOS inside the string
                } else {
                    at = next as usize;
                }
            }
        }
        Ok(out) // the remaining bits are padding
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(s: &str) -> Vec<u8> {
        let s: String = s.chars().filter(|c| !c.is_whitespace()).collect();
        (0..s.len()).step_by(2).map(|i| u8::from_str_radix(&s[i..i + 2], 16).unwrap()).collect()
    }

    #[test]
    fn huffman_rfc_examples() {
        let h = Huffman::new();
        assert_eq!(h.decode(&hex("f1e3c2e5f23a6ba0ab90f4ff")).unwrap(), b"www.example.com");
        assert_eq!(h.decode(&hex("a8eb10649cbf")).unwrap(), b"no-cache");
        assert_eq!(
            h.decode(&hex("d07abe941054d444a8200595040b8166e082a62d1bff")).unwrap(),
            b"Mon, 21 Oct 2013 20:13:21 GMT"
        );
    }

    #[test]
    fn rfc_c6_responses_with_eviction() {
        // RFC 7541, C.6: three responses, Huffman-coded, table limited to 256 bytes.
        let mut d = Decoder::new();
        d.limit = 256;
        let r = d
            .decode(&hex(
                "488264025885aec3771a4b6196d07abe941054d444a8200595040b8166e082a62d1bff6e919d29ad171863c78f0b97c8e9ae82ae43d3",
            ))
            .unwrap();
        assert_eq!(r.http_error, Some(302));
        assert_eq!(d.size, 222);
        let r = d.decode(&hex("4883640effc1c0bf")).unwrap();
        assert_eq!(r.http_error, Some(307));
        assert_eq!(d.size, 222);
        let r = d
            .decode(&hex(
                "88c16196d07abe941054d444a8200595040b8166e084a62d1bffc05a839bd9ab77ad94e7821dd7f2e6c7b335dfdfcd5b3960d5af27087f3672c1ab270fb5291f9587316065c003ed4ee5b1063d5007",
            ))
            .unwrap();
        assert_eq!(r, Summary::default());
        assert_eq!(d.size, 215);
        assert_eq!(d.table.len(), 3);
    }

    #[test]
    fn encoder_and_decoder_agree() {
        let (mut e, mut d) = (Encoder::new(), Decoder::new());
        let mut first = Vec::new();
        let h = [(":method", "POST"), ("grpc-status", "14"), ("grpc-message", "no leader")];
        e.encode(&h, &mut first);
        let mut second = Vec::new();
        e.encode(&h, &mut second);
        assert_eq!(second.len(), 3);
        for b in [first, second] {
            let s = d.decode(&b).unwrap();
            assert_eq!(s.grpc_status, Some(14));
            assert_eq!(s.grpc_message.as_deref(), Some("no leader"));
        }
    }

    #[test]
    fn the_encoder_respects_a_zero_size_table() {
        let (mut e, mut d) = (Encoder::new(), Decoder::new());
        e.set_limit(0);
        let mut b = Vec::new();
        e.encode(&[("grpc-status", "0")], &mut b);
        assert_eq!(b[0], 0x20);
        assert_eq!(d.decode(&b).unwrap().grpc_status, Some(0));
        assert_eq!(d.table.len(), 0);
    }
}
