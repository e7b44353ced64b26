"""YCSB's core workloads A and B (Cooper et al., SoCC 2010), with a load generator for the Redis protocol.

A record is one string, so an update replaces the whole record. Every system receives the same sequence of
operations.
"""

import asyncio
import functools
import itertools
import random
import time
from collections.abc import Iterator

import hiredis
import uvloop

from benchmarks.load import TIMEOUT_S, Address, Load, LoadFailed

UPDATE_FRACTIONS = {"ycsb_a": 0.5, "ycsb_b": 0.05}
ZIPF_EXPONENT = 0.99
CLIENTS = 64
CACHE_BYTES = 4 << 20
RECORD_BYTES = 1024
RECORDS = 10 * CACHE_BYTES // RECORD_BYTES

Operation = tuple[bool, int]
"""Whether the operation is an update, and the number of its record."""


@functools.cache
def _popularity() -> tuple[list[int], list[float]]:
    """Return the records by rank, and their cumulative weights. Popular records are not adjacent."""
    records = list(range(RECORDS))
    random.Random(0).shuffle(records)
    return records, list(itertools.accumulate(rank**-ZIPF_EXPONENT for rank in range(1, RECORDS + 1)))


def operations(workload: str, count: int, seed: int) -> list[Operation]:
    """Return operations on records with a zipfian distribution.

    Each run needs a new seed. A repeated sequence would find even its rare records in the cache.
    """
    rng = random.Random(seed)
    records, weights = _popularity()
    chosen = rng.choices(records, cum_weights=weights, k=count)
    return [(rng.random() < UPDATE_FRACTIONS[workload], record) for record in chosen]


def key(record: int) -> bytes:
    """Return the key of a record."""
    return b"user%08d" % record


def records() -> Iterator[tuple[bytes, bytes]]:
    """Yield all keys with their initial values, which are random so that compression cannot shrink them."""
    rng = random.Random(0)
    for record in range(RECORDS):
        yield key(record), rng.randbytes(RECORD_BYTES)


class _Connection(asyncio.Protocol):
    """A client that sends the next of the shared requests whenever it receives a reply."""

    def __init__(self, requests: Iterator[bytes], latencies_ms: list[float]) -> None:
        self.requests, self.latencies_ms, self.reader = requests, latencies_ms, hiredis.Reader()
        self.finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.transport = transport

    def connection_lost(self, error: Exception | None) -> None:
        if not self.finished.done():
            self.finished.set_exception(LoadFailed(f"YCSB: the server closed a connection: {error}"))

    def send(self) -> None:
        if request := next(self.requests, None):
            self.sent = time.perf_counter()
            self.transport.write(request)
        else:
            self.finished.set_result(None)

    def data_received(self, data: bytes) -> None:
        self.reader.feed(data)
        reply = self.reader.gets()
        if isinstance(reply, bytes):
            self.latencies_ms.append((time.perf_counter() - self.sent) * 1e3)
            self.send()
        elif reply is not False:
            self.finished.set_exception(LoadFailed(f"YCSB: {reply or 'a record is missing'}"))


async def _send_all(address: Address, requests: Iterator[bytes]) -> Load:
    loop = asyncio.get_running_loop()
    latencies_ms: list[float] = []
    connections: list[_Connection] = []
    try:
        for _ in range(CLIENTS):
            _, connection = await loop.create_connection(
                lambda: _Connection(requests, latencies_ms), *address
            )
            connections.append(connection)
        began = time.perf_counter()
        for connection in connections:
            connection.send()
        await asyncio.wait_for(asyncio.gather(*(each.finished for each in connections)), TIMEOUT_S)
        return Load.from_latencies(latencies_ms, time.perf_counter() - began)
    finally:
        for connection in connections:
            connection.transport.close()


def run(address: Address, sequence: list[Operation]) -> Load:
    """Send the operations from 64 connections. An error or a missing record fails the run."""
    rng = random.Random(len(sequence))
    requests = [
        hiredis.pack_command(
            (b"SET", key(record), rng.randbytes(RECORD_BYTES)) if update else (b"GET", key(record))
        )
        for update, record in sequence
    ]
    return uvloop.run(_send_all(address, iter(requests)))
