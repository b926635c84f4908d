//! A blocking client, for requests that depend on the previous response.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use super::{
    etcd::{self, WatchUpdate},
    h2::{Conn, Event},
};
use crate::Result;

/// The page size of Kubernetes.
const PAGE_KEYS: u64 = 500;

pub(crate) struct Client {
    socket: TcpStream,
    h2: Conn,
    buffer: Vec<u8>,
}

impl Client {
    /// Connects to `address`. `timeout` limits each read from the socket.
    pub(crate) fn connect(address: SocketAddr, timeout: Duration) -> Result<Self> {
        let socket = TcpStream::connect_timeout(&address, Duration::from_secs(2))
            .and_then(|it| it.set_read_timeout(Some(timeout)).and(it.set_nodelay(true)).and(Ok(it)))
            .map_err(|error| error.to_string())?;
        let mut client =
            Self { socket, h2: Conn::new(&address.to_string()), buffer: vec![0; 256 << 10] };
        while !client.h2.is_ready() {
            client.exchange(|_, _| ())?;
        }
        Ok(client)
    }

    /// Sends a unary request, and returns the decoded response. No watch may be open.
    pub(crate) fn request<T>(
        &mut self,
        path: &'static str,
        body: &[u8],
        decode: impl Fn(&[u8]) -> T,
    ) -> Result<T> {
        let mut response = None;
        self.stream(path, body, |data| response = Some(decode(data)))?;
        response.ok_or_else(|| "no response".into())
    }

    /// Sends a request, and passes each message of the response to `on_message`.
    pub(crate) fn stream(
        &mut self,
        path: &'static str,
        body: &[u8],
        mut on_message: impl FnMut(&[u8]),
    ) -> Result {
        self.open(path, body, true, 0)?;
        while !self.exchange(|_, data| on_message(data))? {}
        Ok(())
    }

    /// Lists all keys at the revision of the first page, as Kubernetes does, and returns their
    /// number. Ends early unless `continues` accepts the number so far.
    pub(crate) fn list(&mut self, continues: impl Fn(u64) -> bool) -> Result<u64> {
        let mut next = Some(vec![0]);
        let mut revision = None;
        let mut keys = 0;
        while let Some(key) = next.filter(|_| continues(keys)) {
            let request = etcd::page_request(&key, PAGE_KEYS, revision.unwrap_or(0));
            let (page, continuation) = self.request(etcd::RANGE, &request, |it| {
                (etcd::range_summary(it), etcd::next_page_key(it))
            })?;
            revision.get_or_insert(page.revision);
            keys += page.kvs;
            next = continuation;
        }
        Ok(keys)
    }

    /// Makes all later requests as `user`.
    pub(crate) fn authenticate(&mut self, user: &[u8], password: &[u8]) -> Result {
        let request = etcd::strings_request(&[user, password]);
        let token = self.request(etcd::AUTHENTICATE, &request, etcd::key_or_token)?;
        self.h2.auth_token = Some(String::from_utf8_lossy(&token).into());
        Ok(())
    }

    /// Requests one watcher per key on a new stream, all at once, and waits until they exist.
    pub(crate) fn create_watches(&mut self, keys: &[String], start_revision: u64) -> Result {
        let mut stream = None;
        for key in keys {
            let mut body = Vec::new();
            etcd::watch_create(&mut body, key.as_bytes(), &[], start_revision);
            match stream {
                Some(stream) => self.h2.send(stream, &body, false),
                None => stream = Some(self.open(etcd::WATCH, &body, false, 0)?),
            }
        }
        let mut created = 0;
        while created < keys.len() {
            self.receive_updates(|_, update| {
                created += usize::from(matches!(update, WatchUpdate::Created));
            })?;
        }
        Ok(())
    }

    /// Queues a new stream with one watcher. `token` identifies its events.
    pub(crate) fn watch(
        &mut self,
        token: u32,
        key: &[u8],
        end: &[u8],
        start_revision: u64,
    ) -> Result {
        let mut body = Vec::new();
        etcd::watch_create(&mut body, key, end, start_revision);
        self.open(etcd::WATCH, &body, false, token).map(drop)
    }

    /// Waits for at least `count` watch events, and reports the token and revision of each.
    pub(crate) fn receive_events(
        &mut self,
        count: u64,
        mut on_event: impl FnMut(u32, u64),
    ) -> Result {
        let mut received = 0;
        while received < count {
            self.receive_updates(|token, update| {
                if let WatchUpdate::Event(_, revision, _) = update {
                    received += 1;
                    on_event(token, revision);
                }
            })?;
        }
        Ok(())
    }

    /// Reads once from the watch streams. Fails if a watch has ended.
    fn receive_updates(&mut self, mut on_update: impl FnMut(u32, WatchUpdate<'_>)) -> Result {
        let mut is_canceled = false;
        let has_ended = self.exchange(|token, data| {
            etcd::watch_response(data, |update| {
                is_canceled |= matches!(update, WatchUpdate::Canceled);
                on_update(token, update);
            });
        })?;
        if has_ended || is_canceled {
            return Err("the server canceled a watch".into());
        }
        Ok(())
    }

    /// Returns the ID of the new stream.
    fn open(&mut self, path: &'static str, body: &[u8], is_unary: bool, token: u32) -> Result<u32> {
        if !self.h2.can_open() {
            return Err("the server accepts no more streams".into());
        }
        Ok(self.h2.open(path, body, is_unary, token))
    }

    /// Sends the queued bytes and reads once. Returns whether a stream ended.
    fn exchange(&mut self, mut on_message: impl FnMut(u32, &[u8])) -> Result<bool> {
        self.socket.write_all(&self.h2.out).map_err(|it| format!("cannot send: {it}"))?;
        self.h2.out.clear();
        let length =
            self.socket.read(&mut self.buffer).map_err(|it| format!("no response: {it}"))?;
        if length == 0 {
            return Err("connection closed".into());
        }
        let mut end = None;
        let fed = self.h2.feed(&self.buffer[..length], &mut |event| match event {
            Event::Message { token, data } => on_message(token, data),
            Event::End { status, message, .. } => end = Some((status, message)),
        });
        fed.map_err(|error| error.0)?;
        match end {
            Some((status @ 1.., message)) => {
                Err(format!("grpc {status}: {}", message.unwrap_or_default()))
            }
            _ => Ok(end.is_some()),
        }
    }
}
