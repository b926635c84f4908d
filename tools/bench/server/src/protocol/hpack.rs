//! HPACK (RFC 7541), as much as a gRPC client needs: an encoder for a fixed set of request
//! headers, which go into the peer's dynamic table once and are one byte each after that
//! (as in grpc-go and tonic), and the status in response headers.

#![expect(clippy::cast_possible_truncation, reason = "integers are encoded by truncation")]

use loona_hpack::decoder::DecoderError;

/// The entries of the static table that requests use: index, name and value.
const STATIC: [(usize, &str, &str); 6] = [
    (1, ":authority", ""),
    (3, ":method", "POST"),
    (4, ":path", "/"),
    (6, ":scheme", "http"),
    (31, "content-type", ""),
    (58, "user-agent", ""),
];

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
            if let Some(&(i, ..)) = STATIC.iter().find(|&&(_, n, v)| n == name && v == value) {
                put_int(out, 0x80, 7, i);
                continue;
            }
            if let Some(i) = self.table.iter().position(|(n, v)| *n == name && v == value) {
                put_int(out, 0x80, 7, 62 + self.table.len() - 1 - i);
                continue;
            }
            let cost = name.len() + value.len() + 32;
            let index = self.size + cost <= self.limit;
            let (first, bits) = if index { (0x40, 6) } else { (0x00, 4) };
            match STATIC.iter().find(|&&(_, n, _)| n == name) {
                Some(&(i, ..)) => put_int(out, first, bits, i),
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

/// The fields of a response header block that the client uses.
#[derive(Default, Debug, PartialEq)]
pub(crate) struct Summary {
    pub(crate) grpc_status: Option<u32>,
    pub(crate) grpc_message: Option<String>,
    /// HTTP status when it isn't 200.
    pub(crate) http_error: Option<u32>,
}

pub(crate) struct Decoder(loona_hpack::Decoder<'static>);

impl Decoder {
    pub(crate) fn new() -> Self {
        let mut decoder = loona_hpack::Decoder::new();
        decoder.set_max_allowed_table_size(4096); // the default is unlimited
        Self(decoder)
    }

    pub(crate) fn decode(&mut self, block: &[u8]) -> Result<Summary, DecoderError> {
        const UNKNOWN: u32 = 2;
        let number = |value: &[u8]| str::from_utf8(value).ok()?.parse().ok();
        let mut summary = Summary::default();
        self.0.decode_with_cb(block, |name, value| match (&*name, &*value) {
            (b"grpc-message", b"") | (b":status", b"200") => {}
            (b"grpc-status", value) => summary.grpc_status = number(value).or(Some(UNKNOWN)),
            (b"grpc-message", value) => {
                summary.grpc_message = Some(String::from_utf8_lossy(value).into_owned());
            }
            (b":status", value) => summary.http_error = number(value).or(Some(0)),
            _ => {}
        })?;
        Ok(summary)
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
    fn rfc_c6_responses_with_eviction() {
        // RFC 7541, C.6: three responses, Huffman-coded, table limited to 256 bytes.
        let mut d = Decoder::new();
        d.0.set_max_table_size(256);
        let r = d
            .decode(&hex(
                "488264025885aec3771a4b6196d07abe941054d444a8200595040b8166e082a62d1bff6e919d29ad171863c78f0b97c8e9ae82ae43d3",
            ))
            .unwrap();
        assert_eq!(r.http_error, Some(302));
        let r = d.decode(&hex("4883640effc1c0bf")).unwrap();
        assert_eq!(r.http_error, Some(307));
        let r = d
            .decode(&hex(
                "88c16196d07abe941054d444a8200595040b8166e084a62d1bffc05a839bd9ab77ad94e7821dd7f2e6c7b335dfdfcd5b3960d5af27087f3672c1ab270fb5291f9587316065c003ed4ee5b1063d5007",
            ))
            .unwrap();
        assert_eq!(r, Summary::default());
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
        assert!(e.table.is_empty());
    }
}
