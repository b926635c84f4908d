"""A gRPC client, with messages compiled from the server's `.proto` files."""

import sys
from dataclasses import dataclass
from pathlib import Path

import grpc
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

sys.path.append(str(Path(__file__).resolve().parents[2] / "crates/server/proto"))
kv, lease, watch = (grpc.protos(f"{name}.proto") for name in ("kv", "lease", "watch"))

MIB = 1 << 20
TIMEOUT_SECONDS = 60
UNARY_METHODS = {
    method.input_type: method
    for service in (kv.DESCRIPTOR.services_by_name["KV"], lease.DESCRIPTOR.services_by_name["Lease"])
    for method in service.methods
    if not method.server_streaming
}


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
        method = UNARY_METHODS[request.DESCRIPTOR]
        send = self.channel.unary_unary(f"/{method.containing_service.full_name}/{method.name}")
        try:
            response = send(request.SerializeToString(), timeout=TIMEOUT_SECONDS, wait_for_ready=True)
        except grpc.RpcError as error:
            return Error(error.code().name, error.details())
        return GetMessageClass(method.output_type).FromString(response)

    def ok(self, request: Message) -> Message:
        outcome = self.call(request)
        assert not isinstance(outcome, Error), (self.name, outcome)
        return outcome

    def catch_up(self) -> int:
        """Waits until the member has applied all acknowledged writes, and returns its revision."""
        return self.ok(kv.RangeRequest(key=b"\0")).header.revision
