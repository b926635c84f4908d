"""The gRPC messages, compiled from the server's `.proto` files on import. Needs `grpcio-tools`."""

import sys
from pathlib import Path
from typing import Any

# grpc has no type stubs, and is absent where only the linters are installed.
import grpc  # type: ignore[import-not-found, import-untyped, unused-ignore]

sys.path.append(str(Path(__file__).resolve().parents[2] / "crates/server/proto"))
MODULES = [grpc.protos(f"{name}.proto") for name in ("cluster", "kv", "lease", "maintenance", "watch")]
cluster, kv, lease, maintenance, watch = MODULES

# RangeStream accepts the same request as Range.
METHODS = {
    method.input_type: method
    for module in MODULES
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if method.name != "RangeStream"
}
CLASSES = {
    descriptor: getattr(module, name)
    for module in MODULES
    for name, descriptor in module.DESCRIPTOR.message_types_by_name.items()
}


def path_of(request: Any) -> str:
    """The HTTP/2 path of the method that accepts this type of request."""
    method = METHODS[request.DESCRIPTOR]
    return f"/{method.containing_service.full_name}/{method.name}"


def response_type(request: Any) -> Any:
    return CLASSES[METHODS[request.DESCRIPTOR].output_type]
