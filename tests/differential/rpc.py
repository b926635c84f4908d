"""A gRPC client for unary calls."""

from dataclasses import dataclass

import grpc
from google.protobuf.message import Message

from support.protos import kv, path_of, response_type

MIB = 1 << 20
TIMEOUT_SECONDS = 60


@dataclass
class Error:
    code: str
    message: str


Outcome = Message | Error


class Client:
    def __init__(self, name: str, port: int) -> None:
        self.name = name
        options = {"max_receive_message_length": -1, "enable_http_proxy": 0, "max_reconnect_backoff_ms": 200}
        self.channel = grpc.insecure_channel(f"127.0.0.1:{port}", [(f"grpc.{key}", value) for key, value in options.items()])

    def call(self, request: Message) -> Outcome:
        """Calls the unary method that accepts this type of request."""
        send = self.channel.unary_unary(path_of(request))
        try:
            response = send(request.SerializeToString(), timeout=TIMEOUT_SECONDS, wait_for_ready=True)
        except grpc.RpcError as error:
            return Error(error.code().name, error.details())
        return response_type(request).FromString(response)

    def ok(self, request: Message) -> Message:
        outcome = self.call(request)
        assert not isinstance(outcome, Error), (self.name, outcome)
        return outcome

    def catch_up(self) -> int:
        """Waits until the member has applied all acknowledged writes, and returns its revision."""
        return self.ok(kv.RangeRequest(key=b"\0")).header.revision
