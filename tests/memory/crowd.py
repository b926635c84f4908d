"""Clients that hold as much of a member's memory as they can."""

import contextlib
import resource
import select
import socket
import struct
from collections.abc import Iterator
from typing import Any

from google.protobuf.message import Message

from client import HEADERS, TIMEOUT_SECONDS, WINDOW, Client, Refused, frame, framed
from data import TOO_MANY
from member import Member
from messages import watch_with_previous_values
from support.protos import kv, lease, watch

UPGRADE = (
    b"GET /v3/watch HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
BATCH = 100


def create_watcher(number: int) -> Any:
    return watch.WatchRequest(create_request={"key": b"/services/%s/%09d" % (b"n" * 40, number)})


class Crowd:
    """Each load ends at its count or when the member turns it away, and stays connected until `close`."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.sockets: list[socket.socket] = []
        self.rejections = 0
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        self.sockets_max = hard - 1024

    def close(self) -> None:
        while self.sockets:
            self.sockets.pop().close()

    def disconnected(self) -> int:
        poll = select.poll()
        for link in self.sockets:
            poll.register(link, select.POLLRDHUP)
        return len(poll.poll(0))

    @contextlib.contextmanager
    def until_rejected(self) -> Iterator[None]:
        try:
            yield
        except Refused as error:
            if TOO_MANY not in str(error):
                raise
            self.rejections += 1
        except (ConnectionResetError, BrokenPipeError):
            self.rejections += 1

    def connect(self, window: int = WINDOW) -> Client:
        client = Client(self.member.port, window)
        self.sockets.append(client.socket)
        return client

    def allowed(self, connections: int) -> range:
        return range(min(connections, self.sockets_max - len(self.sockets)))

    def streams(self, count: int) -> None:
        with self.until_rejected():
            client = self.connect()
            for first in range(0, count, BATCH):
                for stream in [client.start(create_watcher(first + n), end=False) for n in range(BATCH)]:
                    check_created(client.receive(stream))

    def sessions(self, count: int) -> None:
        """Each has a connection, a watcher and a keepalive stream, like a service that registers itself."""
        with self.until_rejected():
            for number in self.allowed(count):
                client = self.connect()
                renewals = client.start(lease.LeaseKeepAliveRequest(ID=1), end=False)
                check_created(client.receive(client.start(create_watcher(number), end=False)))
                client.receive(renewals)

    def slow_readers(self, request: Message, count: int) -> None:
        """Each connection is served a range, and reads only the start of it."""
        with self.until_rejected():
            for _ in self.allowed(count):
                client = self.connect(window=1)
                client.begin_receiving(client.start(request))

    def watchers(self, count: int) -> None:
        with self.until_rejected():
            client = self.connect()
            stream = client.open(watch.WatchRequest())
            for first in range(0, count, 10 * BATCH):
                client.send(stream, b"".join(framed(create_watcher(first + n)) for n in range(10 * BATCH)))
                for _ in range(10 * BATCH):
                    check_created(client.receive(stream))

    def websockets(self, count: int) -> None:
        """Each sends all but the end of a message."""
        with self.until_rejected():
            for _ in self.allowed(count):
                link = socket.create_connection(("127.0.0.1", self.member.port), TIMEOUT_SECONDS)
                self.sockets.append(link)
                link.sendall(UPGRADE)
                response = link.recv(4096)
                if not response or response.startswith(b"HTTP/1.1 429"):
                    raise Refused(TOO_MANY)
                assert response.startswith(b"HTTP/1.1 101"), response
                link.sendall(struct.pack(">BBHI", 0x81, 0xFE, 64_000, 0) + b" " * 63_000)

    def connections(self, count: int) -> None:
        with self.until_rejected():
            for _ in self.allowed(count):
                self.connect()

    def unfinished_headers(self, count: int) -> None:
        """Each connection sends a short block that decodes to 16,000 headers, and omits its end."""
        previous = None
        with self.until_rejected():
            for _ in self.allowed(count):
                client = self.connect()
                # After the first request, the server passes header blocks straight to its decoder.
                client.call(kv.RangeRequest(key=b"absent"))
                client.socket.sendall(frame(HEADERS, 0, client.next_id, b"\x90" * 16_000))
                # The server can only reject it by closing the connection.
                if previous:
                    with contextlib.suppress(BlockingIOError):
                        previous.read()
                previous = client

    def unread(self, request: Message, count: int) -> None:
        """Sends requests, and accepts none of their responses."""
        with self.until_rejected():
            client = self.connect(window=0)
            for first in range(0, count, BATCH):
                calls = [client.start(request) for _ in range(min(BATCH, count - first))]
                client.ping()
                if any(TOO_MANY in (call.error or "") for call in calls):
                    raise Refused(TOO_MANY)

    def lagging_watchers(self, prefix: bytes, count: int) -> None:
        """Watches with previous values, and accepts no events."""
        self.unread(watch_with_previous_values(prefix), count)


def check_created(response: Any) -> None:
    if response.canceled:
        raise Refused(response.cancel_reason)
