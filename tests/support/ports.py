"""Allocates loopback ports from the 1,000 that start at `KONTIKI_CI_PORT`.

They are below the ephemeral range, so that no client socket takes the port of a server that restarts.
Suites that run at the same time need separate ranges.
"""

import itertools
import os
import socket

FIRST = int(os.environ.get("KONTIKI_CI_PORT", "23790"))
COUNT = 1000
CANDIDATES = itertools.cycle(range(FIRST, FIRST + COUNT))


def free_port() -> int:
    """Returns the next port without a listener. A port is reused only after all others."""
    for port in itertools.islice(CANDIDATES, COUNT):
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            continue
        return port
    raise OSError(f"no free port from {FIRST} to {FIRST + COUNT - 1}; set KONTIKI_CI_PORT to another range")


def free_ports(count: int) -> list[int]:
    return [free_port() for _ in range(count)]
