//! Socket I/O: connecting, reading, writing and failover to the next endpoint.

#![expect(clippy::cast_possible_truncation, reason = "slot numbers fit in 30 bits")]

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::event::epoll;

use super::clients::{CLIENT_ERROR, MS, State};
use super::worker::Worker;
use crate::protocol::h2::Conn;

const RECONNECT_AFTER: u64 = 20 * MS;

/// One connection and the slots that use it.
pub(super) struct Link {
    pub(super) sock: Option<TcpStream>,
    pub(super) h2: Conn,
    pub(super) endpoint: usize,
    pub(super) up: bool,
    pub(super) want_write: bool,
    pub(super) retry_at: u64,
    pub(super) waiting: VecDeque<u32>,
    /// The idle slots of an open loop. They take turns, so that keepalives renew every lease.
    pub(super) free: VecDeque<u32>,
    pub(super) out_at: usize,
    pub(super) is_watch: bool,
}

impl Link {
    pub(super) fn new(endpoint: usize, is_watch: bool) -> Self {
        Self {
            sock: None,
            h2: Conn::new(""),
            endpoint,
            up: false,
            want_write: false,
            retry_at: 0,
            waiting: VecDeque::new(),
            free: VecDeque::new(),
            out_at: 0,
            is_watch,
        }
    }
}

impl Worker {
    pub(super) fn connect(&mut self, l: usize) {
        let addr = self.clients.plan.endpoints[self.links[l].endpoint];
        let link = &mut self.links[l];
        match TcpStream::connect_timeout(&addr, Duration::from_millis(200)) {
            Ok(s) => {
                s.set_nodelay(true).ok(); // fails only if the connection is already lost
                s.set_nonblocking(true).expect("nonblocking");
                epoll::add(
                    &self.epoll,
                    s.as_fd(),
                    epoll::EventData::new_u64(l as u64),
                    epoll::EventFlags::IN,
                )
                .expect("epoll add");
                link.h2 = Conn::new(&addr.to_string());
                link.out_at = 0;
                link.want_write = false;
                link.sock = Some(s);
                link.up = true;
                self.flush(l);
            }
            Err(_) => self.next_endpoint(l),
        }
    }

    fn next_endpoint(&mut self, l: usize) {
        let n = self.clients.plan.endpoints.len();
        let link = &mut self.links[l];
        link.endpoint = (link.endpoint + 1) % n;
        link.up = false;
        link.retry_at = self.clients.now + RECONNECT_AFTER;
    }

    /// Fails the requests of a lost connection, and schedules a reconnect to the next endpoint.
    fn drop_link(&mut self, l: usize, why: &str) {
        self.links[l].sock = None; // closing the socket removes it from epoll
        self.clients.stats.reconnects += 1;
        self.next_endpoint(l);
        for i in 0..self.clients.slots.len() {
            if self.clients.slots[i].conn == l {
                self.clients.slots[i].stream = 0;
                if self.clients.slots[i].state == State::Busy {
                    self.clients.complete(i as u32, CLIENT_ERROR, why);
                }
            }
        }
        if self.links[l].is_watch {
            self.clients.error(CLIENT_ERROR, "watch connection lost");
        }
    }

    pub(super) fn flush(&mut self, l: usize) {
        let link = &mut self.links[l];
        let Some(sock) = &mut link.sock else { return };
        let mut lost = false;
        while link.out_at < link.h2.out.len() {
            match sock.write(&link.h2.out[link.out_at..]) {
                Ok(n) => {
                    link.out_at += n;
                    self.clients.stats.bytes_out += n as u64;
                }
                Err(e) if e.kind() == ErrorKind::WouldBlock => break,
                Err(e) if e.kind() == ErrorKind::Interrupted => continue,
                Err(_) => {
                    lost = true;
                    break;
                }
            }
        }
        if lost {
            self.drop_link(l, "connection lost");
            return;
        }
        let all = link.out_at == link.h2.out.len();
        if all {
            link.h2.out.clear();
            link.out_at = 0;
        } else if link.out_at > 1 << 20 {
            link.h2.out.drain(..link.out_at);
            link.out_at = 0;
        }
        if all == link.want_write {
            link.want_write = !all;
            let flags = if all {
                epoll::EventFlags::IN
            } else {
                epoll::EventFlags::IN | epoll::EventFlags::OUT
            };
            let sock = link.sock.as_ref().expect("open");
            epoll::modify(&self.epoll, sock.as_fd(), epoll::EventData::new_u64(l as u64), flags)
                .expect("epoll modify");
        }
    }

    pub(super) fn readable(&mut self, l: usize) {
        loop {
            let link = &mut self.links[l];
            let Some(sock) = &mut link.sock else { return };
            let n = match sock.read(&mut self.buf) {
                Ok(0) => {
                    self.drop_link(l, "connection closed");
                    return;
                }
                Ok(n) => n,
                Err(e) if e.kind() == ErrorKind::WouldBlock => break,
                Err(e) if e.kind() == ErrorKind::Interrupted => continue,
                Err(_) => {
                    self.drop_link(l, "connection lost");
                    return;
                }
            };
            self.clients.now = self.clients.plan.now();
            self.clients.stats.bytes_in += n as u64;
            let clients = &mut self.clients;
            if let Err(e) = link.h2.feed(&self.buf[..n], &mut |e| clients.on_event(e)) {
                let why = format!("protocol: {}", e.0);
                self.drop_link(l, &why);
                return;
            }
            if self.links[l].h2.is_drained() {
                self.drop_link(l, "goaway");
                return;
            }
            if !self.clients.done.is_empty() {
                self.tick(); // the next requests start after this batch was processed
                self.advance();
            }
            if !self.links[l].waiting.is_empty() {
                self.unblock(l);
            }
            if n < self.buf.len() {
                break;
            }
        }
        self.flush(l);
    }

    pub(super) fn flush_all(&mut self) {
        for l in 0..self.links.len() {
            self.flush(l);
        }
    }
}
