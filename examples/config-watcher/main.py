"""Prints all settings, then every change. Usage: `main.py HOST:PORT`. Requires `etcd3`."""

import sys
import time
from collections.abc import Iterator

import etcd3

PREFIX = "config/"

settings: dict[str, str] = {}


def take(key: str, value: str | None) -> None:
    """Applies a changed setting. A real program would reconfigure itself here."""
    if value == settings.get(key):
        return
    if value is None:
        del settings[key]
        print(f"{key} deleted", flush=True)
    else:
        settings[key] = value
        print(f"{key} = {value}", flush=True)


def changes(client: etcd3.Etcd3Client) -> Iterator[tuple[str, str | None]]:
    """Yields the current settings, then watches from the next revision so no change is missed."""
    now = client.get_prefix_response(PREFIX)
    found = {pair.key.decode(): pair.value.decode() for pair in now.kvs}
    yield from ((key, None) for key in settings.keys() - found.keys())
    yield from found.items()
    events, _ = client.watch_prefix(PREFIX, start_revision=now.header.revision + 1)
    for event in events:
        is_put = isinstance(event, etcd3.events.PutEvent)
        yield event.key.decode(), event.value.decode() if is_put else None


host, port = sys.argv[1].split(":")
while True:
    try:
        for key, value in changes(etcd3.client(host=host, port=int(port))):
            take(key, value)
    except etcd3.exceptions.Etcd3Exception:
        time.sleep(1)  # the server is unavailable; reconnect and reload all settings
