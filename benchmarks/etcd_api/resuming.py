"""What it costs when many watchers resume far back, for comity and for etcd with the same history."""

import asyncio
import random
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing
from typing import NamedTuple

import grpc
from aetcd.rpc import KVStub, WatchStub
from aetcd.rpc import rpc_pb2 as pb

from benchmarks.etcd_api.burdens import PUTS_PER_TXN, TIMEOUT_S, WATCHERS
from benchmarks.etcd_api.bystanders import Bystander, redis_calls
from benchmarks.etcd_api.isolation import MAX_WAIT_MS, take_peak
from benchmarks.etcd_api.servers import Fronts
from benchmarks.load import LoadFailed
from benchmarks.machine import cpu_seconds
from comity.chaos.targets.etcd import Etcd
from comity.units import MIB

MAX_RATIO = 3.0
VALUE_BYTES = 100
QUIET_KEYS, WIDE_KEYS = 20, 30_000
QUIET_SHARE, FIRST_BUSY_KEY_SHARE = 0.01, 0.05
CHANNELS = 10
SETTLED_CPU_SHARE = 0.2


class Shape(NamedTuple):
    """The watchers of a row. Watcher N has the key or the prefix `pattern`, with N for its `#`."""

    pattern: bytes
    is_staggered: bool = False
    """Whether the start revisions are spread over the history, and not all at its beginning."""
    wants_previous: bool = False


SHAPES = {
    "resume-quiet-keys": Shape(b"quiet/#/0"),
    "resume-quiet-prefixes": Shape(b"quiet/#/", wants_previous=True),
    "resume-quiet-staggered": Shape(b"quiet/#/", is_staggered=True),
    "resume-wide-prefix": Shape(b"wide/", is_staggered=True),
    "resume-busy-keys": Shape(b"busy/#/0"),
    "resume-busy-prefixes": Shape(b"busy/#/"),
    "resume-busy-staggered": Shape(b"busy/#/", is_staggered=True),
}
"""The busy prefixes share nearly all changes. The wide one has too many keys to be searched by name."""


def _transactions(keys: Iterable[bytes]) -> Iterator[set[bytes]]:
    """Group keys for transactions, which cannot put a key twice. A repeated key waits for the next one."""
    group: set[bytes] = set()
    repeated: list[bytes] = []
    for key in keys:
        if key in group:
            repeated.append(key)
        group.add(key)
        if len(group) >= PUTS_PER_TXN:
            yield group
            group, repeated = set(repeated), []
    yield from filter(None, (group, set(repeated)))


def _keys_to_change(count: int) -> Iterator[bytes]:
    """Yield the keys of the history. At its end every watcher has an event, and so must read all of it."""
    rng = random.Random(1)
    for _ in range(count):
        if rng.random() < QUIET_SHARE:
            yield b"quiet/%04d/%d" % (rng.randrange(WATCHERS), rng.randrange(QUIET_KEYS))
        else:
            yield b"busy/%04d/%d" % (rng.randrange(WATCHERS), rng.random() >= FIRST_BUSY_KEY_SHARE)
    yield from (b"%b/%04d/0" % (kind, number) for kind in (b"quiet", b"busy") for number in range(WATCHERS))
    yield b"wide/0"


class Store:
    """One system's endpoint and processes, and the revisions at which each key and prefix has changed."""

    def __init__(self, endpoint: str, pids: list[int]) -> None:
        self._endpoint, self._pids = endpoint, pids
        self._revisions: defaultdict[bytes, list[int]] = defaultdict(list)
        self._first = self._last = 0

    def fill(self, changes: int) -> None:
        """Write the keys of the wide prefix, and then the history."""
        with grpc.insecure_channel(self._endpoint) as channel, ThreadPoolExecutor(8) as pool:
            kv = KVStub(channel)

            def write(keys: set[bytes]) -> tuple[int, set[bytes]]:
                request = pb.TxnRequest()
                for key in keys:
                    put = request.success.add().request_put
                    put.key, put.value = key, bytes(VALUE_BYTES)
                return kv.Txn(request, TIMEOUT_S).header.revision, keys

            wide = _transactions(b"wide/%d" % number for number in range(WIDE_KEYS))
            self._first = max(revision for revision, _ in pool.map(write, wide)) + 1
            written = pool.map(write, _transactions(_keys_to_change(changes)))
            for self._last, keys in sorted(written, key=lambda each: each[0]):
                for key in keys:
                    self._revisions[key].append(self._last)
                    self._revisions[key[: key.rindex(b"/") + 1]].append(self._last)

    def settle(self) -> None:
        """Wait until the servers have finished their background work."""
        for _ in range(20):
            before = cpu_seconds(self._pids)
            time.sleep(0.5)
            if cpu_seconds(self._pids) - before < 0.5 * SETTLED_CPU_SHARE:
                return

    def resume(self, shape: Shape, streams: int) -> tuple[float, int]:
        """Let the watchers catch up. Return the servers' CPU seconds, and the number of events."""
        rng, watches = random.Random(2), []
        for number in range(WATCHERS):
            key = shape.pattern.replace(b"#", b"%04d" % number)
            revisions = self._revisions[key]
            first = rng.randint(self._first, revisions[-1]) if shape.is_staggered else self._first
            request = pb.WatchCreateRequest(key=key, start_revision=first, prev_kv=shape.wants_previous)
            request.range_end = key[:-1] + b"0" if key.endswith(b"/") else b""
            watches.append((request, len(revisions) - bisect_left(revisions, first)))
        before = cpu_seconds(self._pids)
        asyncio.run(self._watch_all([watches[first::streams] for first in range(streams)]))
        return cpu_seconds(self._pids) - before, sum(count for _, count in watches)

    async def _watch_all(self, streams: list[list[tuple[pb.WatchCreateRequest, int]]]) -> None:
        options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
        async with AsyncExitStack() as stack:
            channels = [grpc.aio.insecure_channel(self._endpoint, options) for _ in range(CHANNELS)]
            stubs = [WatchStub(await stack.enter_async_context(each)) for each in channels]
            await asyncio.gather(*(_watch(stubs[at % CHANNELS], each) for at, each in enumerate(streams)))


async def _watch(stub: WatchStub, watches: list[tuple[pb.WatchCreateRequest, int]]) -> None:
    """Read one stream until each of its watchers has had its number of events. Like etcd's Go client, ask for
    the next watcher only when the last one has been created.
    """
    left = {watch_id: count for watch_id, (_, count) in enumerate(watches)}
    requests = (pb.WatchRequest(create_request=request) for request, _ in watches)
    call = stub.Watch(timeout=TIMEOUT_S)
    await call.write(next(requests))
    while (response := await call.read()) is not grpc.aio.EOF:
        if response.canceled or len(response.events) > left.get(response.watch_id, 0):
            raise LoadFailed(f"watcher {response.watch_id} was cancelled, or got too many events")
        if response.created and (request := next(requests, None)):
            await call.write(request)
        left[response.watch_id] -= len(response.events)
        if not left[response.watch_id]:
            del left[response.watch_id]
        if not left:
            call.cancel()
            return
    raise LoadFailed("a watch stream ended early")


def _run_row(comity: Fronts, ours: Store, theirs: Store, name: str, streams: int) -> list[str]:
    """Print a row, and return the limits that it misses. The Redis client has a run of its own, because its
    commands cost CPU time too.
    """
    front, shape = comity.fronts[0].pid or 0, SHAPES[name]
    take_peak(front)
    (our_s, events), (their_s, _) = ours.resume(shape, streams), theirs.resume(shape, streams)
    with closing(Bystander(redis_calls, comity.redis_addresses())) as client:
        client.take()
        ours.resume(shape, streams)
        waits = client.take()
    ratio = our_s / max(their_s, 0.01)
    times = f"{our_s:.1f} | {their_s:.1f} | {ratio:.2f} | {waits.longest_ms:.0f}"
    print(f"| {name} | {streams:,} | {events:,} | {times} | {take_peak(front) // MIB} |", flush=True)
    missed = []
    if ratio > MAX_RATIO:
        missed.append(f"{name}: {ratio:.2f} of etcd's CPU time, above {MAX_RATIO}")
    if waits.longest_ms > MAX_WAIT_MS or waits.errors:
        missed.append(f"{name}: a Redis client failed, or waited over {MAX_WAIT_MS} ms")
    return missed


def resume(names: list[str], changes: int, stream_counts: list[int], nodes: int) -> list[str]:
    """Print the rows, and return the limits that they miss."""
    with Fronts(nodes=nodes) as comity, Etcd(nodes) as etcd:
        comity.start()
        leader = etcd.leader() or etcd.nodes[0]
        ours = Store(comity.endpoint, comity.pids())
        theirs = Store(f"{leader.host}:{leader.port}", [node.pid or 0 for node in etcd.nodes])
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda store: store.fill(changes), (ours, theirs)))
        for store in (ours, theirs):
            store.settle()
        print(
            f"CPU seconds of {WATCHERS:,} watchers that resume {changes:,} changes back; {etcd.version()}\n"
        )
        print("| Row | Streams | Events | comity | etcd | Ratio | Redis ms | Front MiB |")
        print("|---|--:|--:|--:|--:|--:|--:|--:|")
        rows = [_run_row(comity, ours, theirs, name, streams) for name in names for streams in stream_counts]
    print()
    return [each for missed in rows for each in missed]
