"""The few protobuf messages that the tests need, encoded by field number."""

from collections.abc import Iterable, Iterator


def varint(number: int) -> bytes:
    out = bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    out.append(number)
    return bytes(out)


def field(number: int, value: int | bytes) -> bytes:
    if not value:
        return b""
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    return varint(number << 3 | 2) + varint(len(value)) + value


def read_varint(data: memoryview, at: int) -> tuple[int, int]:
    """Returns the number, and the offset that follows it."""
    number = shift = 0
    while True:
        byte = data[at]
        at += 1
        number |= (byte & 127) << shift
        shift += 7
        if byte < 128:
            return number, at


def fields(data: memoryview) -> Iterator[tuple[int, int | memoryview]]:
    at = 0
    while at < len(data):
        tag, at = read_varint(data, at)
        value, at = read_varint(data, at)
        if tag & 7 == 2:
            yield tag >> 3, data[at : at + value]
            at += value
        else:
            yield tag >> 3, value


def parts(data: memoryview, number: int) -> list[memoryview]:
    """The values of a field of messages or bytes."""
    return [value for at, value in fields(data) if at == number and isinstance(value, memoryview)]


def integer(data: memoryview, number: int) -> int:
    return next((value for at, value in fields(data) if at == number and isinstance(value, int)), 0)


def revision(response: memoryview) -> int:
    return integer(parts(response, 1)[0], 3)


def span(prefix: bytes) -> bytes:
    """The key and the range end, which ranges, deletions and watchers number alike."""
    return field(1, prefix) + field(2, prefix[:-1] + bytes([prefix[-1] + 1]))


def put(key: bytes, value: bytes, lease: int = 0) -> bytes:
    """A put as an operation of a transaction."""
    return field(2, field(1, key) + field(2, value) + field(3, lease))


def txn(operations: Iterable[bytes]) -> bytes:
    return b"".join(field(2, operation) for operation in operations)


def watch(keys: bytes, prev_kv: bool = False) -> bytes:
    return field(1, keys + field(6, prev_kv))
