"""Sends each request to etcd and to a Kontiki member, and collects the differences."""

from google.protobuf.message import Message

from documented import deletes_a_siblings_put, omit_leases
from equivalence import (
    align,
    align_ties,
    candidates_request,
    describe,
    first_difference,
)
from generator import Generator
from rpc import Client, Error, Outcome
from support.protos import kv
from watcher import Watcher


class Comparison:
    def __init__(self, etcd: Client, generator: Generator) -> None:
        self.etcd, self.generator = etcd, generator
        self.watchers: list[tuple[Watcher, Watcher]] = []
        self.differences: list[str] = []

    def check(self, member: Client, request: Message, theirs: Outcome | list[Outcome], ours: Outcome | list[Outcome]) -> None:
        if theirs != ours:
            context = f"revision {self.generator.revision}, compacted at {self.generator.compacted}, on {member.name}"
            self.differences.append(f"{context}: {request.DESCRIPTOR.name} {describe(request)}\n{first_difference(theirs, ours)}")

    def call(self, member: Client, request: Message) -> Outcome:
        """Returns etcd's outcome."""
        self.catch_up(member)
        ours = member.call(request)
        if deletes_a_siblings_put(request):
            assert isinstance(ours, Error), f"{member.name} has accepted {describe(request)}"
            return ours
        omit_leases(request, ours)
        theirs = self.etcd.call(request)
        if isinstance(theirs, Error):
            assert theirs.code != "UNAVAILABLE", f"etcd failed on {describe(request)}"
        else:
            self.generator.revision = max(self.generator.revision, theirs.header.revision)
            if not isinstance(ours, Error):
                align(request, theirs, ours)
                if isinstance(request, kv.RangeRequest) and request.sort_target and theirs != ours:
                    align_ties(request, theirs, ours, self.etcd.ok(candidates_request(request)))
        self.check(member, request, theirs, ours)
        return theirs

    def catch_up(self, member: Client) -> None:
        """Makes serializable reads and new watchers independent of the replication lag."""
        assert member.catch_up() == self.generator.revision, f"{member.name} has diverged from etcd"

    def compact(self, member: Client, request: Message) -> None:
        self.drain_watchers()  # a compaction cancels watchers that happen to lag
        if not isinstance(self.call(member, request), Error):
            self.generator.compacted = request.revision

    def watch(self, member: Client, request: Message) -> None:
        self.catch_up(member)
        self.watchers.append((Watcher(self.etcd, request), Watcher(member, request)))

    def drain_watchers(self) -> None:
        for theirs, ours in self.watchers:
            self.check(ours.client, ours.request, theirs.drain(self.generator.revision), ours.drain(self.generator.revision))

    def cancel_watchers(self) -> None:
        self.drain_watchers()
        for theirs, ours in self.watchers:
            self.catch_up(ours.client)
            self.check(ours.client, ours.request, theirs.cancel(), ours.cancel())
        self.watchers.clear()
