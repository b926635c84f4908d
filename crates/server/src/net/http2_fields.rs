//! Rewrites HTTP/2 header fields that etcd accepts and `h2` rejects.
//!
//! gRPC for C++, Python and older Go puts an endpoint list, a URL or a socket path into
//! `:authority`, and some proxies forward HTTP/1.1 connection headers. etcd ignores these, but `h2`
//! always resets the stream. A client sends the same fields in every request, so the first header
//! block decides. If it is valid, the connection is passed through. Otherwise every block is
//! re-encoded without the invalid fields.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BufMut, BytesMut};
use http::uri::Authority;
use loona_hpack::{Decoder, encoder::encode_integer_into};
use tokio::io::{AsyncRead, ReadBuf};

/// The size limit for a header list. Proxies and tracing add kilobytes of metadata.
pub(crate) const FIELDS_BYTES_MAX: u32 = 1 << 20;

/// The HTTP/2 client connection preface.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Length (3 bytes), type, flags, stream (4).
pub(super) const HEAD_LEN: usize = 9;

/// The default of `SETTINGS_MAX_FRAME_SIZE`.
const FRAME_BYTES_MAX: usize = 16 << 10;

const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;

const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// An invalid HPACK index, which makes the decoder close the connection.
const INVALID_FIELD: u8 = 0x80;

/// A reader that makes a client's input acceptable to `h2`.
#[derive(Debug)]
pub(crate) struct Tolerant<R> {
    from: R,
    filter: Filter,
    /// Filtered bytes that are not read yet.
    ready: BytesMut,
}

impl<R> Tolerant<R> {
    pub(crate) fn new(from: R) -> Self {
        Self { from, filter: Filter::default(), ready: BytesMut::new() }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Tolerant<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { from, filter, ready } = self.get_mut();
        while ready.is_empty() {
            let unchanged = filter.unchanged().min(buf.remaining());
            if unchanged == buf.remaining() {
                let before = buf.filled().len();
                ready!(Pin::new(from).poll_read(cx, buf))?;
                filter.skip(buf.filled().len() - before);
                return Poll::Ready(Ok(()));
            }
            let mut bytes = [0; FRAME_BYTES_MAX];
            let mut read = ReadBuf::new(&mut bytes);
            ready!(Pin::new(&mut *from).poll_read(cx, &mut read))?;
            if read.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            filter.push(read.filled(), ready);
        }
        let length = ready.len().min(buf.remaining());
        buf.put_slice(&ready[..length]);
        ready.advance(length);
        if ready.is_empty() {
            *ready = BytesMut::new(); // a large header block must not stay in memory
        }
        Poll::Ready(Ok(()))
    }
}

/// Where the next input byte belongs.
#[derive(Debug)]
enum Position {
    /// This many bytes of the [`PREFACE`] have matched.
    Preface(usize),
    /// In the head of a frame, which [`Filter::frame`] collects.
    Head,
    /// This many bytes remain of a frame that is passed through.
    Passing(usize),
    /// In a header frame of this total length, which [`Filter::frame`] collects.
    Fields(usize),
    /// The rest of the connection is passed through.
    Open,
}

/// The rewriting state of one connection.
struct Filter {
    position: Position,
    frame: BytesMut,
    /// The original frames of an incomplete header block.
    held: BytesMut,
    /// The HPACK data of those frames.
    block: Vec<u8>,
    /// The stream ID and flags of the block's first frame.
    opened: Option<([u8; 4], u8)>,
    decoder: Decoder<'static>,
    /// After the first block is rewritten, all must be, because `h2` lacks the client's dynamic
    /// table.
    is_rewriting: bool,
}

impl std::fmt::Debug for Filter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Filter").field("place", &self.position).finish_non_exhaustive()
    }
}

impl Default for Filter {
    fn default() -> Self {
        let mut decoder = Decoder::new();
        decoder.set_max_allowed_table_size(4096); // the HTTP/2 default, which `h2` keeps
        Self {
            position: Position::Preface(0),
            frame: BytesMut::new(),
            held: BytesMut::new(),
            block: Vec::new(),
            opened: None,
            decoder,
            is_rewriting: false,
        }
    }
}

impl Filter {
    /// The number of upcoming bytes that need no inspection.
    fn unchanged(&self) -> usize {
        match self.position {
            Position::Open => usize::MAX,
            Position::Passing(left) => left,
            Position::Preface(_) | Position::Head | Position::Fields(_) => 0,
        }
    }

    /// Records that `count` such bytes were passed through.
    fn skip(&mut self, count: usize) {
        if let Position::Passing(left) = &mut self.position {
            *left -= count;
            if *left == 0 {
                self.position = Position::Head;
            }
        }
    }

    fn push(&mut self, mut input: &[u8], out: &mut BytesMut) {
        while !input.is_empty() {
            let taken = match self.position {
                Position::Preface(seen) => self.preface(seen, input, out),
                Position::Head => self.collect(HEAD_LEN, input),
                Position::Fields(length) => self.collect(length, input),
                Position::Passing(_) | Position::Open => {
                    let count = self.unchanged().min(input.len());
                    out.put_slice(&input[..count]);
                    self.skip(count);
                    count
                }
            };
            input.advance(taken);
            match self.position {
                Position::Head if self.frame.len() == HEAD_LEN => self.begin_frame(out),
                Position::Fields(length) if self.frame.len() == length => self.end_fields(out),
                _ => {}
            }
        }
    }

    fn preface(&mut self, seen: usize, input: &[u8], out: &mut BytesMut) -> usize {
        let same = PREFACE[seen..].iter().zip(input).take_while(|(a, b)| a == b).count();
        out.put_slice(&input[..same]);
        self.position = match seen + same {
            all if all == PREFACE.len() => Position::Head,
            part if same == input.len() => Position::Preface(part),
            _ => Position::Open, // HTTP/1.1
        };
        same
    }

    /// Adds to the frame until it has `length` bytes.
    fn collect(&mut self, length: usize, input: &[u8]) -> usize {
        let count = (length - self.frame.len()).min(input.len());
        self.frame.put_slice(&input[..count]);
        count
    }

    /// Handles a complete frame head.
    fn begin_frame(&mut self, out: &mut BytesMut) {
        let head = &self.frame;
        let length = usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2]);
        let is_expected = match head[3] {
            HEADERS => self.opened.is_none(),
            CONTINUATION => self.opened.is_some(),
            _ if self.opened.is_none() => {
                out.put_slice(&self.frame);
                self.frame.clear();
                self.position =
                    if length == 0 { Position::Head } else { Position::Passing(length) };
                return;
            }
            _ => false,
        };
        if !is_expected || FRAME_BYTES_MAX < length {
            return self.pass_through(out);
        }
        self.position = Position::Fields(HEAD_LEN + length);
        if length == 0 {
            self.end_fields(out);
        }
    }

    /// Handles a complete header frame.
    fn end_fields(&mut self, out: &mut BytesMut) {
        let (kind, flags) = (self.frame[3], self.frame[4]);
        let Some(fragment) = fragment(&self.frame) else { return self.pass_through(out) };
        self.block.extend_from_slice(fragment);
        if kind == HEADERS {
            let stream = [self.frame[5], self.frame[6], self.frame[7], self.frame[8]];
            self.opened = Some((stream, flags));
        }
        self.held.unsplit(self.frame.split());
        self.position = Position::Head;
        if FIELDS_BYTES_MAX as usize <= self.block.len() {
            return self.pass_through(out);
        }
        if flags & END_HEADERS != 0 {
            self.end_block(out);
        }
    }

    /// Forwards a complete header block.
    fn end_block(&mut self, out: &mut BytesMut) {
        let block = std::mem::take(&mut self.block);
        let Some((rewritten, is_changed)) = rewrite(&mut self.decoder, &block) else {
            return self.pass_through(out);
        };
        self.is_rewriting |= is_changed;
        if !self.is_rewriting {
            return self.pass_through(out); // valid, so stop filtering
        }
        if let Some((stream, flags)) = self.opened.take() {
            write_fields(&rewritten, stream, flags & END_STREAM, out);
        }
        self.held = BytesMut::new();
    }

    /// Stops filtering and leaves any error to `h2`. If blocks were already rewritten, forces a
    /// connection error, because `h2` lacks the dynamic table.
    fn pass_through(&mut self, out: &mut BytesMut) {
        if self.is_rewriting {
            write_fields(&[INVALID_FIELD], [0, 0, 0, 1], 0, out);
        }
        out.unsplit(std::mem::take(&mut self.held));
        out.unsplit(std::mem::take(&mut self.frame));
        (self.block, self.opened) = (Vec::new(), None);
        self.position = Position::Open;
    }
}

/// Returns a frame's header block fragment, or `None` if its lengths are inconsistent.
fn fragment(frame: &[u8]) -> Option<&[u8]> {
    let (flags, mut fields) = (frame[4], &frame[HEAD_LEN..]);
    if frame[3] == HEADERS {
        if flags & PADDED != 0 {
            let (&padding, rest) = fields.split_first()?;
            fields = rest.get(..rest.len().checked_sub(padding.into())?)?;
        }
        if flags & PRIORITY != 0 {
            fields = fields.get(5..)?;
        }
    }
    Some(fields)
}

/// Re-encodes a header block without indexing or invalid fields, and returns whether any field
/// changed. Returns `None` if the block is malformed or too large.
fn rewrite(decoder: &mut Decoder<'_>, block: &[u8]) -> Option<(Vec<u8>, bool)> {
    let (mut rewritten, mut is_changed, mut bytes) = (Vec::new(), false, 0);
    let decoded = decoder.decode_with_cb(block, |name, value| {
        bytes += name.len() + value.len() + 32; // as HTTP/2 counts them
        if FIELDS_BYTES_MAX as usize <= bytes {
            return; // a small block can repeat a large table entry many times
        }
        let sanitized = sanitized(&name, &value);
        is_changed |= sanitized != Some(&*value);
        if let Some(value) = sanitized {
            rewritten.push(0); // literal without indexing
            for text in [&*name, value] {
                // Writing to memory does not fail.
                drop(encode_integer_into(text.len(), 7, 0, &mut rewritten));
                rewritten.extend_from_slice(text);
            }
        }
    });
    (decoded.is_ok() && bytes < FIELDS_BYTES_MAX as usize).then_some((rewritten, is_changed))
}

/// Returns a valid value for a field, or `None` to drop the field.
fn sanitized<'a>(name: &[u8], value: &'a [u8]) -> Option<&'a [u8]> {
    match name {
        b":authority" if Authority::try_from(value).is_err() => Some(b"localhost"),
        b"te" => Some(b"trailers"),
        b"connection" | b"keep-alive" | b"proxy-connection" | b"transfer-encoding" | b"upgrade" => {
            None
        }
        _ => Some(value),
    }
}

/// Writes a header block as HEADERS and CONTINUATION frames.
fn write_fields(block: &[u8], stream: [u8; 4], end_stream: u8, out: &mut BytesMut) {
    let (mut kind, mut flags, mut left) = (HEADERS, end_stream, block);
    loop {
        let (part, rest) = left.split_at(left.len().min(FRAME_BYTES_MAX));
        if rest.is_empty() {
            flags |= END_HEADERS;
        }
        out.put_uint(part.len() as u64, 3);
        out.put_slice(&[kind, flags]);
        out.put_slice(&stream);
        out.put_slice(part);
        if rest.is_empty() {
            return;
        }
        (kind, flags, left) = (CONTINUATION, 0, rest);
    }
}

#[cfg(test)]
mod tests {
    use loona_hpack::Encoder;

    use super::*;

    type Fields = Vec<(Vec<u8>, Vec<u8>)>;

    fn call(authority: &str, rest: &[(&str, &str)]) -> Fields {
        let head = [(":method", "POST"), (":path", "/p"), (":authority", authority)];
        let fields = head.iter().chain(rest);
        fields.map(|(name, value)| (name.as_bytes().to_vec(), value.as_bytes().to_vec())).collect()
    }

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags], &[0, 0, 0, 7], payload].concat()
    }

    /// Filters input that arrives in pieces of `size`.
    fn pass(input: &[u8], size: usize) -> Vec<u8> {
        let (mut filter, mut out) = (Filter::default(), BytesMut::new());
        input.chunks(size).for_each(|piece| filter.push(piece, &mut out));
        out.to_vec()
    }

    /// Returns the decoded header lists and the number of other frames.
    fn read(stream: &[u8]) -> (Vec<Fields>, usize) {
        let mut left = stream.strip_prefix(PREFACE).unwrap();
        let (mut decoder, mut block, mut all, mut others) = (Decoder::new(), vec![], vec![], 0);
        while !left.is_empty() {
            let length =
                usize::from(left[0]) << 16 | usize::from(left[1]) << 8 | usize::from(left[2]);
            let (frame, rest) = left.split_at(HEAD_LEN + length);
            left = rest;
            if !matches!(frame[3], HEADERS | CONTINUATION) {
                others += 1;
                continue;
            }
            block.extend_from_slice(fragment(frame).unwrap());
            if frame[4] & END_HEADERS != 0 {
                all.push(decoder.decode(&block).unwrap());
                block.clear();
            }
        }
        (all, others)
    }

    /// Two requests that use padding, priority and continuation frames.
    fn two_calls(first: &Fields, second: &Fields) -> Vec<u8> {
        let mut encoder = Encoder::new();
        let mut encode =
            |fields: &Fields| encoder.encode(fields.iter().map(|(n, v)| (&n[..], &v[..])));
        let (first, second) = (encode(first), encode(second));
        let padded = [&[2, 0, 0, 0, 0, 9][..], &first[..3], &[0, 0]].concat();
        let parts = [
            PREFACE.to_vec(),
            frame(4, 0, &[]),
            frame(HEADERS, PADDED | PRIORITY | END_STREAM, &padded),
            frame(CONTINUATION, END_HEADERS, &first[3..]),
            frame(0, 0, &[7; 40]),
            frame(HEADERS, END_HEADERS, &second),
            frame(0, 1, &[]),
        ];
        parts.concat()
    }

    #[test]
    fn valid_requests_pass_through_unchanged() {
        let call = call("host:2379", &[("te", "trailers"), ("token", "a")]);
        let stream = two_calls(&call, &call);
        for size in 1..stream.len() {
            assert_eq!(pass(&stream, size), stream, "{size}");
        }
        let old = b"GET /health HTTP/1.1\r\n\r\n";
        assert_eq!(pass(old, 3), old);
    }

    #[test]
    fn forbidden_header_fields_are_removed() {
        let token = ("token", "a");
        let sanitized = call("localhost", &[("te", "trailers"), token]);
        let authorities =
            ["a:1,b:2", "ipv4:10.0.0.1:1,10.0.0.2:1", "", "http://a:1/", "/run/s.sock"];
        for authority in authorities {
            let rest = [("te", "trailers, deflate"), ("transfer-encoding", "chunked"), token];
            let sent = call(authority, &rest);
            let stream = two_calls(&sent, &sent);
            for size in 1..stream.len() {
                let (calls, others) = read(&pass(&stream, size));
                assert_eq!((&calls[..], others), (&[sanitized.clone(), sanitized.clone()][..], 3));
            }
        }
    }

    /// The block spans several frames, before and after rewriting.
    #[test]
    fn long_metadata_is_kept() {
        let long = "x".repeat(3 * FRAME_BYTES_MAX);
        let sent = call("a:1,b:2", &[("token", &long)]);
        let block = Encoder::new().encode(sent.iter().map(|(n, v)| (&n[..], &v[..])));
        let mut stream = [PREFACE, &frame(HEADERS, 0, &[])].concat();
        for part in block.chunks(FRAME_BYTES_MAX) {
            stream.extend(frame(CONTINUATION, 0, part));
        }
        stream.extend(frame(CONTINUATION, END_HEADERS, &[]));
        let (calls, _) = read(&pass(&stream, 1000));
        assert_eq!(calls, [call("localhost", &[("token", &long)])]);
    }

    /// Neither endless continuations nor HPACK expansion are buffered.
    #[test]
    fn header_buffering_is_bounded() {
        let mut endless = [PREFACE, &frame(HEADERS, 0, &[])].concat();
        endless.extend(frame(CONTINUATION, 0, &[0; FRAME_BYTES_MAX]).repeat(80));
        let (mut filter, mut out) = (Filter::default(), BytesMut::new());
        filter.push(&endless, &mut out);
        assert!(matches!(filter.position, Position::Open));
        assert_eq!(out, endless, "h2 must close the connection");

        let field = (b"token".to_vec(), vec![b'x'; 4000]);
        let mut block = Encoder::new().encode([(&field.0[..], &field.1[..])]);
        block.extend([0x80 | 62; 10_000]); // repeats the newest table entry
        let (mut decoder, began) = (Decoder::new(), block.len());
        assert_eq!(rewrite(&mut decoder, &block), None, "{began} bytes would be 40 MB");
    }

    #[test]
    fn non_http_input_causes_no_panic() {
        let mut random = 1_u64;
        let mut byte = || {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            random.to_be_bytes()[0]
        };
        for round in 0..2_000_u32 {
            let noise: Vec<u8> = (0..60).map(|_| byte()).collect();
            let mut stream =
                [PREFACE, &frame(HEADERS, if round % 2 == 0 { END_HEADERS } else { 0 }, &noise)]
                    .concat();
            stream.extend(&noise);
            pass(&stream, 7);
            let bad_first = two_calls(&call("a:1,b:2", &[]), &call("c", &[]));
            pass(&[&bad_first[..], &frame(HEADERS, END_HEADERS, &noise), &noise].concat(), 11);
        }
    }
}
