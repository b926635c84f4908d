"""One test for each kind of load that can exhaust the memory of a member."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from client import Client, Refused
from crowd import Crowd
from data import NO_SPACE, PREFIX, Data, PacedData, between, key
from member import MIB, Member, Mode
from messages import latest, put, span, txn, watch_with_previous_values
from support.protos import kv, lease


@pytest.fixture
def member() -> Iterator[Member]:
    with Member(256) as started:
        started.start()
        yield started


def test_a_member_rejects_keys_at_its_limit_and_recovers(member: Member) -> None:
    data = Data(member)
    accepted = data.fill(key_bytes=100)
    assert accepted >= 800_000
    member.crash_and_restart()
    assert member.count(PREFIX) >= accepted
    data.delete_all()
    data.compact()
    data.wait_until_writable()


def test_a_member_restarts_although_its_keys_then_share_less(member: Member) -> None:
    """Directories with a long path. Recovery divides them among other leaves than the writes did."""
    data = Data(member)
    member.call(kv.PutRequest(key=b"/z"))
    keys = (b"%s%06d/%0190d" % (PREFIX, number // 100, number % 100) for number in range(3_000_000))
    accepted = data.write((put(key, b"x") for key in keys), 200)
    assert data.is_full
    member.crash_and_restart()
    assert member.count(PREFIX) >= accepted


def test_recovery_takes_little_more_memory_than_serving() -> None:
    with Member(1024) as member:
        member.start()
        assert Data(member).create(980_000) == 980_000
        serving = member.resident_mib()
        member.crash_and_restart()
        assert member.count(PREFIX) == 980_000
        assert member.peak_mib() <= serving + 32


def test_a_prefix_with_650_000_keys_is_deleted_at_once(member: Member) -> None:
    assert Data(member).create(650_000) == 650_000
    assert member.call(kv.DeleteRangeRequest(**span(PREFIX))).deleted == 650_000
    member.crash_and_restart()
    assert member.count(PREFIX) == 0


@pytest.mark.parametrize("key_bytes", [1_000, 4_000, 10_000])
def test_a_lease_that_fills_the_memory_expires_and_frees_it(member: Member, key_bytes: int) -> None:
    data = Data(member)
    lease_id = member.call(lease.LeaseGrantRequest(TTL=20)).ID
    while not data.is_full:
        member.call(lease.LeaseKeepAliveRequest(ID=lease_id))
        data.create(10_000_000 // key_bytes, key_bytes, lease=lambda _: lease_id)
    member.until("the lease has expired", lambda: member.count(PREFIX) == 0)
    data.compact()
    data.wait_until_writable()
    data.compact()
    member.until("the memory is free", lambda: member.metric("kontiki_memory_data_bytes") < 32 * MIB)


def test_a_member_installs_a_snapshot_of_the_keys_that_it_serves() -> None:
    with Member(1024) as leader, Member(256, "second") as follower:
        leader.start()
        follower.join(leader)
        assert Data(leader).create(600_000) == 600_000
        follower.catch_up(leader)
        follower.install_snapshot(leader)
        assert follower.count(PREFIX) == 600_000


def listed(member: Member) -> Any:
    return member.call(kv.RangeRequest(**span(PREFIX))).kvs


def listed_in_txn(member: Member) -> Any:
    response = member.call(txn([kv.RequestOp(request_range=span(PREFIX)), put(b"other", b"x")]))
    return response.responses[0].response_range.kvs


def deleted(member: Member) -> Any:
    return member.call(kv.DeleteRangeRequest(**span(PREFIX), prev_kv=True)).prev_kvs


@pytest.mark.parametrize("read", [listed, listed_in_txn, deleted])
def test_a_response_of_200_mb_is_served(member: Member, read: Callable[[Member], Any]) -> None:
    value = os.urandom(100_000)
    assert Data(member).create(2_000, value=value) == 2_000
    assert [pair.value == value for pair in read(member)] == [True] * 2_000


CROWDS: dict[str, Callable[[Crowd], None]] = {
    "streams": lambda crowd: crowd.streams(50_000),
    "watchers": lambda crowd: crowd.watchers(1_000_000),
    "websockets": lambda crowd: crowd.websockets(10_000),
    "unfinished_headers": lambda crowd: crowd.unfinished_headers(2_000),
    "unread_responses": lambda crowd: crowd.unread(kv.RangeRequest(key=b"absent"), 200_000),
}


@pytest.mark.parametrize("load", CROWDS)
def test_clients_are_turned_away_while_small_requests_succeed(member: Member, load: str) -> None:
    crowd = Crowd(member)
    if crowd.sockets_max < 3_000:
        pytest.skip("the limit on open files is too low")
    try:
        CROWDS[load](crowd)
        assert crowd.rejections == 1
        member.call(kv.DeleteRangeRequest(**span(PREFIX)))
        member.get("/health")
    finally:
        crowd.close()


def test_data_takes_back_the_memory_that_clients_have_borrowed(member: Member) -> None:
    crowd = Crowd(member)
    try:
        crowd.streams(50_000)
        assert Data(member).fill(key_bytes=10_000) >= 12_000
    finally:
        crowd.close()


def test_a_watcher_receives_previous_values_that_exceed_the_memory(member: Member) -> None:
    value = b"compressible " * 8_000
    assert Data(member).create(4_000, value=value) == 4_000
    watcher = Client(member.port)
    stream = watcher.start(watch_with_previous_values(PREFIX), end=False)
    watcher.receive(stream)
    member.call(kv.DeleteRangeRequest(**span(PREFIX)))
    events = watcher.receive(stream).events
    watcher.close()
    assert [event.prev_kv.value == value for event in events] == [True] * 4_000


@pytest.mark.parametrize("flags", [[], ["--memory-mlock"]])
def test_reads_do_not_count_as_data(flags: list[str]) -> None:
    with Member(256, mode=Mode.FLAG) as member:
        member.flags += flags
        member.start()
        if flags and not member.status_mib("VmLck:"):
            pytest.skip("cannot lock memory")
        data = Data(member)
        first = data.create(60_000, 2_000)
        keys = between(first, first + data.create(20_000, value=os.urandom(3_000)))
        counted = member.metric("kontiki_memory_data_bytes")
        with ThreadPoolExecutor(6) as pool:
            for limit in (500, 2_500, 5_000, 20_000):
                list(pool.map(lambda request: member.call(request).count, [kv.RangeRequest(**keys, limit=limit)] * 6))
        assert member.metric("kontiki_memory_data_bytes") == counted
        assert (data.create(1), data.retries) == (1, 0)
        data.delete_all()
        data.create(1)
        data.compact()
        member.until("the memory is returned", lambda: member.cgroup.anonymous_bytes() < 96 * MIB, 10)


@pytest.fixture
def busy_cpus() -> Iterator[None]:
    spin = [sys.executable, "-c", "import os, sys\nwhile os.getppid() == int(sys.argv[1]): pass", str(os.getpid())]
    spinners = [subprocess.Popen(spin) for _ in range(2 * len(os.sched_getaffinity(0)))]
    yield
    for spinner in spinners:
        spinner.kill()
        spinner.wait()


def test_streamed_reads_fit_on_a_busy_cpu(busy_cpus: None) -> None:
    """Each thread that reads a page retains memory, and slow threads must not be joined by ever more."""
    with Member(256, mode=Mode.FLAG) as member:
        member.start()
        data = Data(member)
        first = data.create(60_000, 2_000)
        request = kv.RangeRequest(**between(first, first + data.create(20_000, value=os.urandom(3_000))))
        with ThreadPoolExecutor(6) as pool:
            assert list(pool.map(lambda _: len(member.call(request).kvs), range(24))) == [20_000] * 24


def test_sessions_stay_connected_while_a_third_of_the_memory_is_free(member: Member) -> None:
    data = Data(member)
    with contextlib.closing(Crowd(member)) as crowd:
        crowd.sessions(1_300)
        assert data.create(550_000) == 550_000
        assert (data.retries, crowd.rejections, crowd.disconnected()) == (0, 0, 0)
        assert 128 * MIB < member.metric("kontiki_memory_used_bytes") < 192 * MIB


def test_the_latest_of_many_keys_is_found(member: Member) -> None:
    Data(member).create(250_000)
    member.call(kv.PutRequest(key=key(7)))
    response = member.call(latest(PREFIX, 1))
    assert [pair.key for pair in response.kvs] == [key(7)]


@pytest.mark.parametrize("first_mib", [1024, 4096])
def test_a_member_follows_the_limit_of_its_cgroup(first_mib: int) -> None:
    with Member(first_mib) as member:
        member.start()
        data = Data(member)
        member.resize(256)
        assert data.fill(key_bytes=10_000) < 21_000
        member.resize(384)
        member.until("it accepts writes again", lambda: data.create(1) == 1, 10)
        assert data.fill(key_bytes=10_000) > 10_000


def leave_gaps(data: Data) -> int:
    """Deletes nine of every ten keys. The allocator cannot use their memory for longer keys."""
    count = data.create(150_000, 1_000)
    for first in range(0, count, 2_000):
        numbers = range(first, first + 2_000, 10)
        data.call(txn(kv.RequestOp(request_delete_range=between(number, number + 9)) for number in numbers))
    data.compact()
    return count


@pytest.mark.parametrize("writers", [1, 48])
def test_gaps_between_keys_do_not_get_a_member_killed(member: Member, writers: int) -> None:
    data = Data(member)
    count = leave_gaps(data)

    def write(first: int) -> None:
        try:
            member.call(txn(put(key(number, 10_000), b"x") for number in range(first, first + 100)))
        except (Refused, ConnectionError) as error:
            assert NO_SPACE not in str(error)

    with ThreadPoolExecutor(writers) as pool:
        list(pool.map(write, range(count, count + 30_000, 100)))
    assert member.count(PREFIX) < count // 10 + 15_000, "the gaps have not limited the keys"
    data.delete(count, 2 * count)
    data.delete(0, 10)
    data.compact()
    member.until("it accepts writes again", lambda: not member.metric("kontiki_memory_is_exhausted"), 10)
    assert data.create(1) == 1


def test_a_follower_with_gaps_resumes_from_a_snapshot() -> None:
    with Member(1024) as leader, Member(256, "second") as follower:
        leader.start()
        follower.join(leader)
        data = PacedData(leader, follower)
        count = leave_gaps(data) // 10
        with ThreadPoolExecutor(1) as pool:
            created = pool.submit(data.create, 12_000, 10_000)
            follower.until("it is blocked", follower.was_blocked)
            # The outdated store still fills the memory, so the transfer must take little.
            assert follower.growth_mib_until("snapshot received") <= 10
            count += created.result()
        follower.until("it has a fresh store", lambda: follower.snapshot_installs() > 0)
        follower.catch_up(leader)
        assert follower.count(PREFIX) == count
