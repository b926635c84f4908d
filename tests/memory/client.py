"""A gRPC client on plain sockets.

A gRPC library needs a thread for each stream, and cannot be told to stop reading or to send half a
message.
"""

import select
import socket
import struct
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote

import hpack
from google.protobuf.message import Message

from support.protos import path_of, response_type

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM = ACK = 1
END_HEADERS = 4
INITIAL_WINDOW_SIZE = 4
DEFAULT_WINDOW = 65_535
WINDOW = 1 << 30
FRAME_BYTES = 16 << 10
TIMEOUT_SECONDS = 180


class Refused(Exception):
    """The server ended a call with an error."""


@dataclass
class Stream:
    id: int
    window: int
    response_type: type[Message]
    pending: bytearray = field(default_factory=bytearray)
    messages: deque[memoryview] = field(default_factory=deque)
    # Set once the call has ended. It is empty after a success.
    error: str | None = None


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return struct.pack(">IBBI", len(payload), kind, flags, stream)[1:] + payload


def framed(message: Message) -> bytes:
    data = message.SerializeToString()
    return struct.pack(">BI", 0, len(data)) + data


def header_block(path: str) -> bytes:
    """Literal fields without indexing, which need no encoder state."""
    fields = {":path": path, ":authority": "localhost", "content-type": "application/grpc"}
    literals = (f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in fields.items())
    return b"\x83\x86" + "".join(literals).encode()  # POST, http


class Client:
    """One HTTP/2 connection. With a `window` of 0, it accepts no response data."""

    def __init__(self, port: int, window: int = WINDOW) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setblocking(False)
        self.decoder = hpack.Decoder()
        self.streams: dict[int, Stream] = {}
        self.next_id = 1
        self.window = DEFAULT_WINDOW
        self.stream_window = 0
        self.input = bytearray()
        self.output = bytearray(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self.output += frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, window))
        self.output += frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW))
        self.unacknowledged = 0
        self.pongs = 0
        self.until(lambda: self.stream_window > 0)

    def close(self) -> None:
        self.socket.close()

    def open(self, request: Message) -> Stream:
        """Opens a call of the method that accepts this type of request, without sending the request."""
        stream = self.streams[self.next_id] = Stream(self.next_id, self.stream_window, response_type(request))
        self.next_id += 2
        self.output += frame(HEADERS, END_HEADERS, stream.id, header_block(path_of(request)))
        return stream

    def send(self, stream: Stream, data: bytes, end: bool = False) -> None:
        at = 0
        while at < len(data):
            self.until(lambda: min(self.window, stream.window) > 0 or stream.error is not None)
            if stream.error is not None:
                return
            piece = data[at : at + min(FRAME_BYTES, self.window, stream.window)]
            at += len(piece)
            self.window -= len(piece)
            stream.window -= len(piece)
            self.output += frame(DATA, END_STREAM if end and at == len(data) else 0, stream.id, piece)

    def start(self, request: Message, end: bool = True) -> Stream:
        stream = self.open(request)
        self.send(stream, framed(request), end)
        return stream

    def receive(self, stream: Stream) -> Any:
        self.until(lambda: bool(stream.messages) or stream.error is not None)
        if not stream.messages:
            raise Refused(stream.error)
        return stream.response_type.FromString(bytes(stream.messages.popleft()))

    def begin_receiving(self, stream: Stream) -> None:
        self.until(lambda: bool(stream.pending) or stream.error is not None)
        if not stream.pending:
            raise Refused(stream.error)

    def call(self, request: Message) -> Any:
        return self.receive(self.start(request))

    def ping(self) -> None:
        """Returns once the server has read everything before."""
        expected = self.pongs + 1
        self.output += frame(PING, 0, 0, bytes(8))
        self.until(lambda: self.pongs == expected)

    def until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            # `select.select` cannot handle the descriptors that follow thousands of connections.
            poll = select.poll()
            poll.register(self.socket, select.POLLIN | (select.POLLOUT if self.output else 0))
            ready = poll.poll(TIMEOUT_SECONDS * 1000)
            if not ready:
                raise TimeoutError("the server does not respond")
            if ready[0][1] & select.POLLOUT:
                del self.output[: self.socket.send(self.output)]
            if ready[0][1] & ~select.POLLOUT:
                self.read()

    def read(self) -> None:
        received = self.socket.recv(1 << 18)
        if not received:
            raise ConnectionResetError("the server closed the connection")
        data = self.input
        data += received
        while len(data) >= 9 and len(data) >= (end := 9 + int.from_bytes(data[:3], "big")):
            kind, flags, stream = struct.unpack_from(">BBI", data, 3)
            self.on_frame(kind, flags, stream, bytes(data[9:end]))
            del data[:end]

    def on_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        stream = self.streams.get(stream_id)
        if kind == DATA:
            self.on_data(stream, payload)
        elif kind == HEADERS:
            fields = {str(header[0]): str(header[1]) for header in self.decoder.decode(payload)}
            if stream and flags & END_STREAM:
                self.streams.pop(stream_id).error = unquote(fields.get("grpc-message", ""))
        elif kind == RST_STREAM and stream:
            self.streams.pop(stream_id).error = "the stream was reset"
        elif kind == SETTINGS and not flags & ACK:
            window = dict(struct.iter_unpack(">HI", payload)).get(INITIAL_WINDOW_SIZE, self.stream_window)
            for each in self.streams.values():
                each.window += window - self.stream_window
            self.stream_window = window
            self.output += frame(SETTINGS, ACK, 0, b"")
        elif kind == PING and flags & ACK:
            self.pongs += 1
        elif kind == PING:
            self.output += frame(PING, ACK, 0, payload)
        elif kind == WINDOW_UPDATE and stream:
            stream.window += int.from_bytes(payload, "big")
        elif kind == WINDOW_UPDATE and stream_id == 0:
            self.window += int.from_bytes(payload, "big")
        elif kind == GOAWAY:
            raise ConnectionResetError("the server sent GOAWAY")

    def on_data(self, stream: Stream | None, payload: bytes) -> None:
        self.unacknowledged += len(payload)
        if self.unacknowledged > WINDOW // 2:
            self.output += frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", self.unacknowledged))
            self.unacknowledged = 0
        if stream is None:
            return
        stream.pending += payload
        while len(stream.pending) >= (end := 5 + int.from_bytes(stream.pending[1:5], "big")):
            stream.messages.append(memoryview(stream.pending)[5:end])
            stream.pending = stream.pending[end:]
