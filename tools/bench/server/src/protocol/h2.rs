//! A small HTTP/2 client connection for gRPC, without I/O: bytes in, events out.
//!
//! It implements the parts of RFC 9113 that unary and streaming RPCs need: settings, flow control,
//! the stream limit, PING, GOAWAY and CONTINUATION.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_possible_wrap,
    reason = "HTTP/2 limits lengths to 24 bits and windows to 31 bits"
)]

use super::hpack::{Decoder, Encoder};
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PUSH_PROMISE: u8 = 5;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;

const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;

/// The receive windows are large, so that this client's flow control never limits the result.
const STREAM_WINDOW: u32 = 16 << 20;
const CONN_WINDOW: u32 = 1 << 30;
const MAX_FRAME: usize = 16384;

/// gRPC status used when the stream was reset or ended without one.
pub(crate) const STATUS_UNKNOWN: u32 = 2;
/// Added to an HTTP/2 error code when a stream was reset.
pub(crate) const STATUS_RESET: u32 = 1000;

#[derive(Debug)]
pub(crate) struct ProtocolError(pub(crate) &'static str);

pub(crate) enum Event<'a> {
    /// One gRPC message.
    Message { token: u32, data: &'a [u8] },
    /// The RPC has ended.
    End { token: u32, status: u32, message: Option<String> },
}

struct Stream {
    token: u32,
    send_window: i64,
    /// Bytes blocked by flow control, and whether they end the stream.
    backlog: Vec<u8>,
    backlog_end: bool,
    /// The client's side is done.
    local_done: bool,
    /// A partially received message.
    partial: Vec<u8>,
    unacked: u32,
}

#[derive(Default)]
pub(crate) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, _: &[u8]) {
        unreachable!()
    }
    fn write_u32(&mut self, v: u32) {
        self.0 = (v as u64 >> 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

type StreamMap = HashMap<u32, Stream, BuildHasherDefault<IdHasher>>;

pub(crate) struct Conn {
    pub(crate) out: Vec<u8>,
    /// The authentication token for new streams.
    pub(crate) auth_token: Option<String>,
    authority: String,
    enc: Encoder,
    dec: Decoder,
    partial: Vec<u8>,
    header_block: Vec<u8>,
    /// Stream and END_STREAM flag of a header block that continues in CONTINUATION.
    continuing: Option<(u32, bool)>,
    streams: StreamMap,
    next_id: u32,
    ready: bool,
    goaway: bool,
    peer_max_streams: usize,
    peer_initial_window: i64,
    peer_max_frame: usize,
    send_window: i64,
    blocked: VecDeque<u32>,
    unacked: u32,
    spare: Vec<Vec<u8>>,
}

fn frame_header(out: &mut Vec<u8>, len: usize, kind: u8, flags: u8, id: u32) {
    out.extend_from_slice(&[(len >> 16) as u8, (len >> 8) as u8, len as u8, kind, flags]);
    out.extend_from_slice(&id.to_be_bytes());
}

fn be32(b: &[u8]) -> u32 {
    u32::from_be_bytes([b[0], b[1], b[2], b[3]])
}

impl Conn {
    pub(crate) fn new(authority: &str) -> Self {
        let mut out = Vec::with_capacity(64 << 10);
        out.extend_from_slice(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        frame_header(&mut out, 12, SETTINGS, 0, 0);
        out.extend_from_slice(&[0, 2, 0, 0, 0, 0]); // ENABLE_PUSH = 0
        out.extend_from_slice(&[0, 4]); // INITIAL_WINDOW_SIZE
        out.extend_from_slice(&STREAM_WINDOW.to_be_bytes());
        frame_header(&mut out, 4, WINDOW_UPDATE, 0, 0);
        out.extend_from_slice(&(CONN_WINDOW - 65535).to_be_bytes());
        Self {
            out,
            auth_token: None,
            authority: authority.to_string(),
            enc: Encoder::new(),
            dec: Decoder::new(),
            partial: Vec::new(),
            header_block: Vec::new(),
            continuing: None,
            streams: StreamMap::default(),
            next_id: 1,
            ready: false,
            goaway: false,
            peer_max_streams: usize::MAX,
            peer_initial_window: 65535,
            peer_max_frame: MAX_FRAME,
            send_window: 65535,
            blocked: VecDeque::new(),
            unacked: 0,
            spare: Vec::new(),
        }
    }

    /// Whether the peer's settings have arrived, so that requests can be sent.
    pub(crate) fn is_ready(&self) -> bool {
        self.ready
    }

    pub(crate) fn can_open(&self) -> bool {
        self.ready
            && !self.goaway
            && self.streams.len() < self.peer_max_streams
            && self.next_id < 0x7fff_0000
    }

    /// Whether no stream is open and no more can be opened.
    pub(crate) fn is_drained(&self) -> bool {
        (self.goaway || self.next_id >= 0x7fff_0000) && self.streams.is_empty()
    }

    /// Opens a stream and sends its first message. The caller has checked `can_open`.
    pub(crate) fn open(
        &mut self,
        path: &'static str,
        message: &[u8],
        end: bool,
        token: u32,
    ) -> u32 {
        let id = self.next_id;
        self.next_id += 2;
        let at = self.out.len();
        frame_header(&mut self.out, 0, HEADERS, END_HEADERS, id);
        self.enc.encode(
            &[
                (":method", "POST"),
                (":scheme", "http"),
                (":path", path),
                (":authority", &self.authority),
                ("te", "trailers"),
                ("content-type", "application/grpc"),
                ("user-agent", "kontiki-bench"),
            ],
            &mut self.out,
        );
        if let Some(auth_token) = &self.auth_token {
            self.enc.encode(&[("token", auth_token)], &mut self.out);
        }
        let len = self.out.len() - at - 9;
        self.out[at..at + 3].copy_from_slice(&[(len >> 16) as u8, (len >> 8) as u8, len as u8]);
        self.streams.insert(
            id,
            Stream {
                token,
                send_window: self.peer_initial_window,
                backlog: self.spare.pop().unwrap_or_default(),
                backlog_end: false,
                local_done: false,
                partial: Vec::new(),
                unacked: 0,
            },
        );
        self.send(id, message, end);
        id
    }

    /// Sends one gRPC message on an open stream.
    pub(crate) fn send(&mut self, id: u32, message: &[u8], end: bool) {
        let Some(s) = self.streams.get_mut(&id) else { return };
        let n = message.len() + 5;
        let prefix = [
            0,
            (message.len() >> 24) as u8,
            (message.len() >> 16) as u8,
            (message.len() >> 8) as u8,
            message.len() as u8,
        ];
        if s.backlog.is_empty()
            && n <= self.peer_max_frame
            && n as i64 <= self.send_window
            && n as i64 <= s.send_window
        {
            self.send_window -= n as i64;
            s.send_window -= n as i64;
            s.local_done = end;
            frame_header(&mut self.out, n, DATA, if end { END_STREAM } else { 0 }, id);
            self.out.extend_from_slice(&prefix);
            self.out.extend_from_slice(message);
            return;
        }
        if s.backlog.is_empty() {
            self.blocked.push_back(id);
        }
        s.backlog.extend_from_slice(&prefix);
        s.backlog.extend_from_slice(message);
        s.backlog_end = end;
        self.pump();
    }

    /// Sends as much of the backlogs as flow control allows.
    fn pump(&mut self) {
        let mut stuck = 0;
        while stuck < self.blocked.len() && self.send_window > 0 {
            let Some(id) = self.blocked.pop_front() else { break };
            let Some(s) = self.streams.get_mut(&id) else { continue };
            let mut sent = 0;
            while sent < s.backlog.len() {
                let n = (s.backlog.len() - sent)
                    .min(self.peer_max_frame)
                    .min(self.send_window.max(0) as usize)
                    .min(s.send_window.max(0) as usize);
                if n == 0 {
                    break;
                }
                let last = s.backlog_end && sent + n == s.backlog.len();
                frame_header(&mut self.out, n, DATA, if last { END_STREAM } else { 0 }, id);
                self.out.extend_from_slice(&s.backlog[sent..sent + n]);
                sent += n;
                s.send_window -= n as i64;
                self.send_window -= n as i64;
                s.local_done |= last;
            }
            s.backlog.drain(..sent);
            if s.backlog.is_empty() {
                stuck = 0;
            } else {
                self.blocked.push_back(id);
                stuck += 1;
            }
        }
    }

    /// Resets a stream whose deadline has passed.
    pub(crate) fn cancel(&mut self, id: u32) {
        if self.streams.remove(&id).is_some() {
            frame_header(&mut self.out, 4, RST_STREAM, 0, id);
            self.out.extend_from_slice(&8u32.to_be_bytes());
        }
    }

    /// Processes bytes from the socket.
    pub(crate) fn feed(
        &mut self,
        mut data: &[u8],
        f: &mut impl FnMut(Event<'_>),
    ) -> Result<(), ProtocolError> {
        while !self.partial.is_empty() && !data.is_empty() {
            let have = self.partial.len();
            let want = if have < 9 { 9 } else { 9 + frame_len(&self.partial)? };
            let n = (want - have).min(data.len());
            self.partial.extend_from_slice(&data[..n]);
            data = &data[n..];
            if self.partial.len() >= 9 && self.partial.len() == 9 + frame_len(&self.partial)? {
                let buf = std::mem::take(&mut self.partial);
                self.frame(&buf, f)?;
                self.partial = buf;
                self.partial.clear();
            }
        }
        while data.len() >= 9 {
            let n = 9 + frame_len(data)?;
            if data.len() < n {
                break;
            }
            self.frame(&data[..n], f)?;
            data = &data[n..];
        }
        self.partial.extend_from_slice(data);
        Ok(())
    }

    fn frame(&mut self, buf: &[u8], f: &mut impl FnMut(Event<'_>)) -> Result<(), ProtocolError> {
        let (kind, flags) = (buf[3], buf[4]);
        let id = be32(&buf[5..9]) & 0x7fff_ffff;
        let mut body = &buf[9..];
        if self.continuing.is_some() && kind != CONTINUATION {
            return Err(ProtocolError("header block interrupted"));
        }
        match kind {
            DATA => self.on_data(id, flags, body, f)?,
            HEADERS => {
                if flags & PADDED != 0 {
                    body = unpad(body)?;
                }
                if flags & PRIORITY != 0 {
                    body = body.get(5..).ok_or(ProtocolError("short HEADERS"))?;
                }
                let end = flags & END_STREAM != 0;
                if flags & END_HEADERS != 0 {
                    self.header_block(id, end, body, f)?;
                } else {
                    self.header_block.clear();
                    self.header_block.extend_from_slice(body);
                    self.continuing = Some((id, end));
                }
            }
            CONTINUATION => {
                let (cid, end) = self.continuing.ok_or(ProtocolError("stray CONTINUATION"))?;
                if cid != id {
                    return Err(ProtocolError("CONTINUATION of another stream"));
                }
                self.header_block.extend_from_slice(body);
                if flags & END_HEADERS != 0 {
                    self.continuing = None;
                    let block = std::mem::take(&mut self.header_block);
                    self.header_block(id, end, &block, f)?;
                }
            }
            RST_STREAM => {
                let code = be32(body.get(..4).ok_or(ProtocolError("short RST_STREAM"))?);
                self.finish(id, STATUS_RESET.saturating_add(code), None, f);
            }
            SETTINGS if flags & ACK == 0 => self.on_settings(body)?,
            PING if flags & ACK == 0 => {
                frame_header(&mut self.out, body.len(), PING, ACK, 0);
                self.out.extend_from_slice(body);
            }
            GOAWAY => {
                self.goaway = true;
                let last = be32(body.get(..8).ok_or(ProtocolError("short GOAWAY"))?) & 0x7fff_ffff;
                let lost: Vec<u32> = self.streams.keys().copied().filter(|&i| i > last).collect();
                for i in lost {
                    self.finish(i, STATUS_RESET + 7, None, f);
                }
            }
            WINDOW_UPDATE => {
                let body = body.get(..4).ok_or(ProtocolError("short WINDOW_UPDATE"))?;
                let n = i64::from(be32(body) & 0x7fff_ffff);
                if id == 0 {
                    self.send_window += n;
                } else if let Some(s) = self.streams.get_mut(&id) {
                    s.send_window += n;
                }
                if !self.blocked.is_empty() {
                    self.pump();
                }
            }
            PUSH_PROMISE => return Err(ProtocolError("push")),
            _ => {}
        }
        Ok(())
    }

    fn on_data(
        &mut self,
        id: u32,
        flags: u8,
        mut body: &[u8],
        f: &mut impl FnMut(Event<'_>),
    ) -> Result<(), ProtocolError> {
        let flow = body.len() as u32;
        if flags & PADDED != 0 {
            body = unpad(body)?;
        }
        self.unacked += flow;
        if self.unacked > CONN_WINDOW / 2 {
            frame_header(&mut self.out, 4, WINDOW_UPDATE, 0, 0);
            self.out.extend_from_slice(&self.unacked.to_be_bytes());
            self.unacked = 0;
        }
        let Some(s) = self.streams.get_mut(&id) else { return Ok(()) };
        let end = flags & END_STREAM != 0;
        s.unacked += flow;
        if s.unacked > STREAM_WINDOW / 2 && !end {
            frame_header(&mut self.out, 4, WINDOW_UPDATE, 0, id);
            self.out.extend_from_slice(&s.unacked.to_be_bytes());
            s.unacked = 0;
        }
        if s.partial.is_empty() {
            let used = messages(body, s.token, f)?;
            s.partial.extend_from_slice(&body[used..]);
        } else {
            s.partial.extend_from_slice(body);
            let used = messages(&s.partial, s.token, f)?;
            s.partial.drain(..used);
        }
        if end {
            self.finish(id, STATUS_UNKNOWN, None, f);
        }
        Ok(())
    }

    fn on_settings(&mut self, body: &[u8]) -> Result<(), ProtocolError> {
        for e in body.as_chunks::<6>().0 {
            let v = be32(&e[2..]);
            match u16::from_be_bytes([e[0], e[1]]) {
                1 if !self.ready => self.enc.set_limit(v as usize),
                1 if v < 4096 => return Err(ProtocolError("header table shrunk late")),
                3 => self.peer_max_streams = v as usize,
                4 => {
                    let delta = v as i64 - self.peer_initial_window;
                    self.peer_initial_window = v as i64;
                    self.streams.values_mut().for_each(|s| s.send_window += delta);
                }
                5 => self.peer_max_frame = v as usize,
                _ => {}
            }
        }
        frame_header(&mut self.out, 0, SETTINGS, ACK, 0);
        self.ready = true;
        self.pump();
        Ok(())
    }

    fn header_block(
        &mut self,
        id: u32,
        end: bool,
        block: &[u8],
        f: &mut impl FnMut(Event<'_>),
    ) -> Result<(), ProtocolError> {
        let h = self.dec.decode(block).map_err(|_| ProtocolError("hpack"))?;
        if end {
            let status = match (h.grpc_status, h.http_error) {
                (Some(s), _) => s,
                (None, Some(code)) => STATUS_RESET * 2 + code,
                (None, None) => STATUS_UNKNOWN,
            };
            self.finish(id, status, h.grpc_message, f);
        }
        Ok(())
    }

    fn finish(
        &mut self,
        id: u32,
        status: u32,
        message: Option<String>,
        f: &mut impl FnMut(Event<'_>),
    ) {
        let Some(s) = self.streams.remove(&id) else { return };
        if !s.local_done && status < STATUS_RESET {
            // The server ended a stream that this side still holds open.
            frame_header(&mut self.out, 4, RST_STREAM, 0, id);
            self.out.extend_from_slice(&8u32.to_be_bytes());
        }
        f(Event::End { token: s.token, status, message });
        if s.backlog.capacity() > 0 && self.spare.len() < 64 {
            let mut b = s.backlog;
            b.clear();
            self.spare.push(b);
        }
    }
}

fn frame_len(b: &[u8]) -> Result<usize, ProtocolError> {
    let n = (b[0] as usize) << 16 | (b[1] as usize) << 8 | b[2] as usize;
    if n > MAX_FRAME {
        return Err(ProtocolError("frame too large"));
    }
    Ok(n)
}

fn unpad(b: &[u8]) -> Result<&[u8], ProtocolError> {
    let (&pad, rest) = b.split_first().ok_or(ProtocolError("no padding length"))?;
    let n = rest.len().checked_sub(pad as usize).ok_or(ProtocolError("padding"))?;
    Ok(&rest[..n])
}

/// Emits every complete message, and returns the number of bytes consumed.
fn messages(b: &[u8], token: u32, f: &mut impl FnMut(Event<'_>)) -> Result<usize, ProtocolError> {
    let mut at = 0;
    while b.len() - at >= 5 {
        if b[at] != 0 {
            return Err(ProtocolError("compressed message"));
        }
        let n = be32(&b[at + 1..]) as usize;
        if b.len() - at - 5 < n {
            break;
        }
        f(Event::Message { token, data: &b[at + 5..at + 5 + n] });
        at += 5 + n;
    }
    Ok(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, id: u32, body: &[u8]) -> Vec<u8> {
        let mut v = Vec::new();
        frame_header(&mut v, body.len(), kind, flags, id);
        v.extend_from_slice(body);
        v
    }

    fn ready(settings: &[u8]) -> Conn {
        let mut c = Conn::new("x");
        assert!(!c.can_open());
        c.feed(&frame(SETTINGS, 0, 0, settings), &mut |_| {}).unwrap();
        c.out.clear();
        c
    }

    fn collect(c: &mut Conn, data: &[u8]) -> Vec<(u32, Option<u32>, Vec<u8>)> {
        let mut got = Vec::new();
        c.feed(data, &mut |e| match e {
            Event::Message { token, data } => got.push((token, None, data.to_vec())),
            Event::End { token, status, .. } => got.push((token, Some(status), vec![])),
        })
        .unwrap();
        got
    }

    fn response(id: u32) -> Vec<u8> {
        let mut v = frame(HEADERS, END_HEADERS, id, &[0x88]);
        v.extend(frame(DATA, 0, id, &[0, 0, 0, 0, 2, 7, 8]));
        let mut t = vec![0x00, 11];
        t.extend_from_slice(b"grpc-status");
        t.extend_from_slice(&[1, b'0']);
        v.extend(frame(HEADERS, END_HEADERS | END_STREAM, id, &t));
        v
    }

    #[test]
    fn unary_call_in_any_split() {
        for step in [1, 2, 3, 7, 10, 1000] {
            let mut c = ready(&[]);
            let id = c.open("/p", b"hi", true, 42);
            let bytes = response(id);
            let mut got = Vec::new();
            for part in bytes.chunks(step) {
                got.extend(collect(&mut c, part));
            }
            assert_eq!(got, vec![(42, None, vec![7, 8]), (42, Some(0), vec![])]);
            assert!(c.streams.is_empty());
        }
    }

    #[test]
    fn the_send_window_is_respected() {
        // 100 bytes of stream window: the rest is sent as the window grows.
        let mut c = ready(&[0, 4, 0, 0, 0, 100]);
        let id = c.open("/p", &[1; 250], true, 1);
        let sent = |c: &Conn| {
            let (mut n, mut b, mut end) = (0, &c.out[..], false);
            while b.len() >= 9 {
                let len = frame_len(b).unwrap();
                if b[3] == DATA {
                    n += len;
                    end = b[4] & END_STREAM != 0;
                }
                b = &b[9 + len..];
            }
            (n, end)
        };
        assert_eq!(sent(&c), (100, false));
        collect(&mut c, &frame(WINDOW_UPDATE, 0, id, &100u32.to_be_bytes()));
        assert_eq!(sent(&c), (200, false));
        collect(&mut c, &frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 1, 0]));
        assert_eq!(sent(&c), (255, true));
    }

    #[test]
    fn conn_window_is_shared() {
        let mut c = ready(&[0, 4, 0, 16, 0, 0]);
        for t in 0..3 {
            c.open("/p", &[1; 30_000], true, t);
        }
        assert_eq!(c.send_window, 0);
        assert_eq!(c.blocked.len(), 1);
        collect(&mut c, &frame(WINDOW_UPDATE, 0, 0, &100_000u32.to_be_bytes()));
        assert!(c.blocked.is_empty());
        assert_eq!(c.send_window, 65535 + 100_000 - 3 * 30_005);
    }

    #[test]
    fn stream_limits_resets_pings_and_goaway_are_handled() {
        let mut c = ready(&[0, 3, 0, 0, 0, 1]);
        let a = c.open("/p", b"", true, 1);
        assert!(!c.can_open());
        assert_eq!(
            collect(&mut c, &frame(RST_STREAM, 0, a, &7u32.to_be_bytes())),
            vec![(1, Some(1007), vec![])]
        );
        assert!(c.can_open());
        c.out.clear();
        collect(&mut c, &frame(PING, 0, 0, &[9; 8]));
        assert_eq!(c.out, frame(PING, ACK, 0, &[9; 8]));
        c.open("/p", b"", true, 2);
        let mut g = a.to_be_bytes().to_vec();
        g.extend_from_slice(&[0; 4]);
        assert_eq!(collect(&mut c, &frame(GOAWAY, 0, 0, &g)), vec![(2, Some(1007), vec![])]);
        assert!(c.is_drained());
    }

    #[test]
    fn continuation_frames_are_reassembled() {
        let mut c = ready(&[]);
        let id = c.open("/p", b"", true, 5);
        let mut t = vec![0x00, 11];
        t.extend_from_slice(b"grpc-status");
        t.extend_from_slice(&[2, b'1', b'4']);
        let mut b = frame(HEADERS, END_STREAM, id, &t[..4]);
        b.extend(frame(CONTINUATION, END_HEADERS, id, &t[4..]));
        assert_eq!(collect(&mut c, &b), vec![(5, Some(14), vec![])]);
    }
}
