"""One watcher on its own stream.

It hides three differences from the Watch table of docs/reference/compatibility.md, each marked
"Documented" below.
"""

import threading
import time
from queue import Empty, SimpleQueue

import grpc
from google.protobuf.message import Message

from equivalence import mask_identity
from rpc import TIMEOUT_SECONDS, Client, Error, Outcome
from support.protos import watch


class Watcher:
    def __init__(self, client: Client, request: Message) -> None:
        self.client, self.request = client, request
        self.requests: SimpleQueue[Message | None] = SimpleQueue()
        self.responses: SimpleQueue[Outcome] = SimpleQueue()
        self.received: list[Outcome] = []
        self.id = self.complete_revision = 0
        self.has_ended = self.is_in_fragment = False
        method = client.channel.stream_stream(
            "/etcdserverpb.Watch/Watch", watch.WatchRequest.SerializeToString, watch.WatchResponse.FromString
        )
        self.stream = method(iter(self.requests.get, None))
        threading.Thread(target=self.read, daemon=True).start()
        self.requests.put(watch.WatchRequest(create_request=request))
        self.record(self.responses.get(timeout=TIMEOUT_SECONDS))

    def read(self) -> None:
        try:
            for response in self.stream:
                self.responses.put(response)
        except grpc.RpcError as error:
            self.responses.put(Error(error.code().name, error.details()))
        finally:
            self.requests.put(None)

    def record(self, response: Outcome) -> int:
        """Returns the revision of a progress notification, and otherwise 0."""
        if isinstance(response, Error):
            self.received.append(response)
            self.has_ended = True
        elif response.created or response.canceled:
            mask_identity(response.header)
            self.received.append(response)
            self.id, self.has_ended = response.watch_id, response.canceled
        elif response.events or self.is_in_fragment:
            self.record_events(response)
        else:
            self.complete_revision = max(self.complete_revision, response.header.revision)
            return response.header.revision
        return 0

    def record_events(self, response: Message) -> None:
        # Documented, "Event batching" and "fragment": message boundaries and their headers differ.
        self.received.extend(response.events)
        assert response.watch_id == self.id
        assert self.request.fragment or not response.fragment
        for event in response.events:
            assert self.complete_revision < event.kv.mod_revision <= response.header.revision, self.client.name
        self.is_in_fragment = response.fragment
        if not response.fragment:
            self.complete_revision = self.received[-1].kv.mod_revision

    def drain(self, revision: int) -> list[Outcome]:
        """Returns the new events and control responses up to the current `revision`."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        progress = 0
        while not self.has_ended and progress < revision and self.request.start_revision <= revision:
            assert time.monotonic() < deadline, f"a watcher on {self.client.name} did not reach revision {revision}"
            # Documented, "progress_request": etcd drops it until the watcher has caught up.
            if self.responses.empty():
                self.requests.put(watch.WatchRequest(progress_request={}))
            try:
                progress = self.record(self.responses.get(timeout=0.03))
            except Empty:
                continue
        received, self.received = self.received, []
        return received

    def cancel(self) -> list[Outcome]:
        self.requests.put(watch.WatchRequest(cancel_request={"watch_id": self.id}))
        while not self.has_ended:
            self.record(self.responses.get(timeout=TIMEOUT_SECONDS))
        self.stream.cancel()
        return self.received
