"""Heavy uses of etcd's API. Each checks what it gets, and returns a description of it."""

import random
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import grpc
from aetcd.rpc import KVStub, LeaseStub, WatchStub
from aetcd.rpc import rpc_pb2 as pb

from benchmarks.load import LoadFailed

VALUE_BYTES = 10_000
PUTS_PER_TXN = 100
WATCHERS, WATCH_STREAMS = 1000, 10
LIST_PAGE_KEYS = 500
"""The size of a page in Kubernetes."""
SLOW_KEYS, LEASED_KEYS = 10_000, 100_000
OVERSIZED_BYTES, OVERSIZED_REQUESTS = 100_000_000, 5
IDLE_S = 2
TIMEOUT_S = 600


def _prefix(prefix: bytes) -> dict[str, bytes]:
    return {"key": prefix, "range_end": prefix[:-1] + bytes([prefix[-1] + 1])}


def _expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise LoadFailed(f"{what}: {found}, instead of {expected}")


def _count_events(responses: Iterator[pb.WatchResponse], count: int) -> None:
    keys: list[bytes] = []
    for response in responses:
        _expect("a cancelled watcher", response.canceled, False)
        keys += [event.kv.key for event in response.events]
        if len(keys) >= count:
            break
    _expect("events, and distinct keys in them", (len(keys), len(set(keys))), (count, count))


class Burdens:
    """Clients of one front."""

    def __init__(self, endpoint: str, store_bytes: int) -> None:
        self._endpoint = endpoint
        self._keys_per_watcher = max(1, store_bytes // VALUE_BYTES // WATCHERS)
        self._channels: list[grpc.Channel] = []
        self._streams: list[Iterator[pb.WatchResponse]] = []
        """The watches of the store, which gRPC would cancel without a reference."""
        self._kv, self._leases = KVStub(self._connect()), LeaseStub(self._connect())
        self._lease = 0

    def close(self) -> None:
        """End all calls, including the watches, which last until now."""
        for channel in self._channels:
            channel.close()

    def _connect(self) -> grpc.Channel:
        options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
        self._channels.append(grpc.insecure_channel(self._endpoint, options))
        return self._channels[-1]

    def _watch(self, prefixes: list[bytes]) -> Iterator[pb.WatchResponse]:
        requests = (pb.WatchRequest(create_request={**_prefix(each), "prev_kv": True}) for each in prefixes)
        responses: Iterator[pb.WatchResponse] = WatchStub(self._connect()).Watch(requests, TIMEOUT_S)
        _expect("created watchers", sum(next(responses).created for _ in prefixes), len(prefixes))
        return responses

    def _put(self, keys: Iterable[bytes], value_bytes: int, lease: int = 0) -> None:
        rest, rng = iter(keys), random.Random(1)

        def send(batch: list[bytes]) -> None:
            puts = [{"key": key, "value": rng.randbytes(value_bytes), "lease": lease} for key in batch]
            self._kv.Txn(pb.TxnRequest(success=[{"request_put": put} for put in puts]), TIMEOUT_S)

        with ThreadPoolExecutor(3) as pool:
            list(pool.map(send, iter(lambda: list(islice(rest, PUTS_PER_TXN)), [])))

    def idle(self) -> str:
        """Do nothing, to show the waits that the machine causes."""
        time.sleep(IDLE_S)
        return "none"

    def fill(self) -> str:
        """Write the store, while each watcher gets the events of its prefix."""
        prefixes, each = [b"store/%04d/" % number for number in range(WATCHERS)], self._keys_per_watcher
        self._streams = [self._watch(prefixes[first::WATCH_STREAMS]) for first in range(WATCH_STREAMS)]
        with ThreadPoolExecutor(WATCH_STREAMS) as pool:
            events = each * WATCHERS // WATCH_STREAMS
            readers = [pool.submit(_count_events, stream, events) for stream in self._streams]
            try:
                self._put((b"%s%d" % (prefix, n) for n in range(each) for prefix in prefixes), VALUE_BYTES)
            except BaseException:
                self.close()  # Or the pool would wait for the watchers.
                raise
            for reader in readers:
                reader.result()
        return f"{each * WATCHERS * VALUE_BYTES / 1e9:g} GB, and {WATCHERS:,} watchers"

    def list_in_pages(self) -> str:
        """Read the store at one revision, as kube-apiserver does."""
        request, found = pb.RangeRequest(**_prefix(b"store/"), limit=LIST_PAGE_KEYS), 0
        while True:
            page = self._kv.Range(request, TIMEOUT_S)
            found += len(page.kvs)
            if not page.more:
                break
            request.key, request.revision = page.kvs[-1].key + b"\0", request.revision or page.header.revision
        _expect("listed keys", found, self._keys_per_watcher * WATCHERS)
        return f"{found:,} keys in pages of {LIST_PAGE_KEYS}"

    def list_keys(self) -> str:
        """Read all keys of the store in one call."""
        found = len(self._kv.Range(pb.RangeRequest(**_prefix(b"store/"), keys_only=True), TIMEOUT_S).kvs)
        _expect("listed keys", found, self._keys_per_watcher * WATCHERS)
        return f"{found:,} keys without values in one call"

    def slow_watcher(self) -> str:
        """Write to a prefix whose watcher reads nothing until the end."""
        responses = self._watch([b"slow/"])
        self._put((b"slow/%d" % number for number in range(SLOW_KEYS)), VALUE_BYTES)
        _count_events(responses, SLOW_KEYS)
        return f"{SLOW_KEYS * VALUE_BYTES // 10**6} MB behind"

    def large_lease(self) -> str:
        """Attach many keys to a lease."""
        self._lease = self._leases.LeaseGrant(pb.LeaseGrantRequest(TTL=TIMEOUT_S), TIMEOUT_S).ID
        self._put((b"leased/%d" % number for number in range(LEASED_KEYS)), 10, self._lease)
        return f"{LEASED_KEYS:,} keys"

    def revoke(self) -> str:
        """Revoke that lease under the eyes of a watcher."""
        responses, began = self._watch([b"leased/"]), time.monotonic()
        self._leases.LeaseRevoke(pb.LeaseRevokeRequest(ID=self._lease), TIMEOUT_S)
        left = self._kv.Range(pb.RangeRequest(**_prefix(b"leased/"), count_only=True), TIMEOUT_S).count
        _expect("keys of the revoked lease", left, 0)
        _count_events(responses, LEASED_KEYS)
        return f"{LEASED_KEYS:,} keys, whose events took {time.monotonic() - began:.1f} s"

    def oversized(self) -> str:
        """Send requests that are far too large."""
        kv, request = KVStub(self._connect()), pb.PutRequest(key=b"huge", value=bytes(OVERSIZED_BYTES))
        refusals = (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.RESOURCE_EXHAUSTED)
        for _ in range(OVERSIZED_REQUESTS):
            _expect("refused", kv.Put.future(request, TIMEOUT_S).code() in refusals, True)
        return f"{OVERSIZED_REQUESTS} requests of {OVERSIZED_BYTES // 10**6} MB"
