"""Probes: open-loop clients that send requests to one node each at a fixed rate.

Requests follow the clock, not the previous reply, and each takes an idle connection, so a slow node gets as
many as a fast one (no coordinated omission). Each key has one writer with one write in flight, so its
versions are ordered and a read shows which one it saw.
"""

from collections.abc import Callable
from typing import Any

import hiredis
import msgspec

from comity.simulator.runtime.cluster import Cluster
from comity.simulator.workloads.clients import encode_command
from comity.simulator.workloads.connection import RespConnection

OK = "ok"
REFUSED = "refused"
"""Outcome of a request that definitely failed."""
UNKNOWN = "unknown"
"""Outcome of a request that may or may not have taken effect."""
SILENT = "silent"
"""Outcome of a request that got no reply."""

READ = "read"
WRITE = "write"


class Sample(msgspec.Struct, kw_only=True):
    """One probe request and its outcome."""

    kind: str
    """"read" or "write"."""
    node: int
    key: str
    sent_ns: int
    version: int = 0
    """The version written or read; 0 if a read found no value."""
    ended_ns: int = -1
    """The time of the reply, or -1 until it arrives."""
    outcome: str = SILENT
    answer: str = ""
    """The error message, if the request did not succeed."""

    @property
    def took_ns(self) -> int:
        """The latency of a completed request."""
        return self.ended_ns - self.sent_ns


class ProbeConnection(RespConnection):
    """A client connection to a co-located node, with one request in flight at a time."""

    def __init__(self, cluster: Cluster, node: int, level: str) -> None:
        super().__init__(cluster, node)
        self.level = level
        """The consistency level to set on connecting; empty for the keyspace's default."""
        self.sample: Sample | None = None
        """The request in flight, if any."""
        self._replies_to_skip = 0
        self._on_done: Callable[[Sample], None] = _ignore

    @property
    def is_idle(self) -> bool:
        """Whether no request is in flight."""
        return self.sample is None

    def send(self, sample: Sample, command: bytes, done: Callable[[Sample], None]) -> None:
        """Send a request, connecting first if needed, and call `done` with its sample when it completes."""
        if not self.node_is_listening:
            sample.ended_ns = self.cluster.world.now_ns
            sample.answer = "connection refused"
            sample.outcome = REFUSED
            done(sample)
            return
        self.sample = sample
        self._on_done = done
        greeting = b""
        if not self.connection or self.generation != self.cluster.processes[self.node].generation:
            self.open(f"probe{self.node}")
            self._replies_to_skip = 0
            if self.level:
                greeting = encode_command("COMITY.CONSISTENCY", self.level)
                self._replies_to_skip = 1
        self.write(greeting + command)

    def received(self, connection: int, data: bytes) -> None:
        """Parse replies from the node, skipping the reply to the consistency level command."""
        if connection != self.connection:
            return
        for reply in self.parse_replies(data):
            if self._replies_to_skip:
                self._replies_to_skip -= 1
            else:
                self._on_reply(reply)

    def _on_reply(self, reply: Any) -> None:
        sample, self.sample = self.sample, None
        if sample is None:
            return
        sample.ended_ns = self.cluster.world.now_ns
        if isinstance(reply, hiredis.ReplyError):
            sample.answer = str(reply)
            sample.outcome = UNKNOWN if sample.answer.startswith("INDETERMINATE") else REFUSED
        else:
            sample.outcome = OK
            if sample.kind == READ:
                sample.version = int(reply or 0)
        self._on_done(sample)

    def disconnected(self) -> None:
        """Complete the request in flight, if any, with an unknown outcome."""
        self.connection = 0
        sample, self.sample = self.sample, None
        if sample is not None:
            sample.ended_ns = self.cluster.world.now_ns
            sample.outcome = UNKNOWN
            sample.answer = "connection lost"
            self._on_done(sample)


class Key:
    """A single-writer key and the history of its acknowledged versions."""

    __slots__ = ("acknowledged", "name", "version", "write_in_flight")

    def __init__(self, name: str) -> None:
        self.name = name
        self.version = 0
        """The last version sent, whether or not it was acknowledged."""
        self.write_in_flight = False
        self.acknowledged: list[tuple[int, int]] = []
        """(acknowledgement time, version) pairs, increasing in both."""


class Probes:
    """A probing reader and writer on every node of a simulation.

    Each writer has `keys` keys, which start with `prefix`. An empty `level` means the keyspace's default.
    """

    def __init__(self, cluster: Cluster, *, prefix: str, level: str, keys: int) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.prefix = prefix
        self.level = level
        self.samples: list[Sample] = []
        self.one_time_writes: dict[str, Sample] = {}
        """Writes to keys that are written only once, by key. They are read back at the end to
        detect losses.
        """
        self.keys: dict[int, list[Key]] = {}
        """The keys that each node's writer currently uses."""
        self.keys_by_name: dict[str, Key] = {}
        self._connections: dict[int, list[ProbeConnection]] = {node: [] for node in cluster.processes}
        self._round_robin_counts: dict[tuple[str, int], int] = {}
        self._keys_created = 0
        self.reading = self.writing = self.writes_one_time_keys = True
        """Switches for the periodic reads, the periodic writes, and making every second write a one-time
        write.
        """
        for node in cluster.processes:
            self.keys[node] = [self._new_key(node) for _ in range(keys)]

    def _new_key(self, node: int) -> Key:
        self._keys_created += 1
        key = Key(f"{self.prefix}n{node}.{self._keys_created}")
        self.keys_by_name[key.name] = key
        return key

    def start(self, period_ns: int) -> None:
        """Start one read and one write per period on every node, staggered across the nodes."""
        nodes = sorted(self.cluster.processes)
        for position, node in enumerate(nodes):
            first = period_ns * position // len(nodes)
            self.world.after(first, self._tick, WRITE, node, period_ns)
            self.world.after(first + period_ns // 2, self._tick, READ, node, period_ns)

    def _tick(self, kind: str, node: int, period_ns: int) -> None:
        self.world.after(period_ns, self._tick, kind, node, period_ns)
        if kind == READ and self.reading:
            self.read(node)
        elif kind == WRITE and self.writing:
            self.write(node)

    def _next_round_robin_index(self, kind: str, node: int, count: int) -> int:
        turn = self._round_robin_counts.get((kind, node), 0)
        self._round_robin_counts[kind, node] = turn + 1
        return turn % count

    def read(self, node: int) -> Sample:
        """Read the next key through `node`, cycling over the keys of all writers."""
        keys = [key for keys in self.keys.values() for key in keys]
        key = keys[self._next_round_robin_index(READ, node, len(keys))]
        sample = Sample(kind=READ, node=node, key=key.name, sent_ns=self.world.now_ns)
        self._send(sample, encode_command("GET", key.name), _ignore)
        return sample

    def write(self, node: int) -> Sample:
        """Write the next version of one of this node's keys.

        A fresh key that is never written again is used instead if all of the node's keys have a write in
        flight, and on every second call if `writes_one_time_keys`.
        """
        keys = self.keys[node]
        turn = self._next_round_robin_index(WRITE, node, 2 * len(keys))
        free = [key for key in keys[turn // 2 % len(keys) :] + keys if not key.write_in_flight]
        if not free or (self.writes_one_time_keys and turn % 2):
            return self._write_one_time_key(node)
        key = free[0]
        key.version += 1
        key.write_in_flight = True
        sample = Sample(kind=WRITE, node=node, key=key.name, sent_ns=self.world.now_ns, version=key.version)
        self._send(sample, encode_command("SET", key.name, key.version), self._on_write_finished)
        return sample

    def _write_one_time_key(self, node: int) -> Sample:
        name = f"{self.prefix}m{len(self.one_time_writes)}"
        sample = Sample(kind=WRITE, node=node, key=name, sent_ns=self.world.now_ns, version=1)
        self.one_time_writes[name] = sample
        self._send(sample, encode_command("SET", name, 1), _ignore)
        return sample

    def _on_write_finished(self, sample: Sample) -> None:
        key = self.keys_by_name[sample.key]
        key.write_in_flight = False
        if sample.outcome == OK:
            key.acknowledged.append((sample.ended_ns, sample.version))
        elif sample.outcome != REFUSED:
            # The write may still take effect after a later one, so retire the key.
            keys = self.keys[sample.node]
            keys[keys.index(key)] = self._new_key(sample.node)

    def _send(self, sample: Sample, command: bytes, done: Callable[[Sample], None]) -> None:
        self.samples.append(sample)
        lines = self._connections[sample.node]
        line = next((line for line in lines if line.is_idle), None)
        if line is None:
            line = ProbeConnection(self.cluster, sample.node, self.level)
            lines.append(line)
        line.send(sample, command, done)

    @property
    def in_flight_count(self) -> int:
        """Number of requests in flight."""
        return sum(not line.is_idle for lines in self._connections.values() for line in lines)

    def read_once(self, node: int, key: str) -> Sample:
        """Send one read of `key` that is not included in `samples`."""
        sample = Sample(kind=READ, node=node, key=key, sent_ns=self.world.now_ns)
        line = ProbeConnection(self.cluster, node, self.level)
        line.send(sample, encode_command("GET", key), _ignore)
        return sample


def _ignore(sample: Sample) -> None:
    """Do nothing on completion: the outcome is recorded in the sample."""
