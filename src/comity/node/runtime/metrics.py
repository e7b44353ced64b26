"""A node's metrics: plain integers and fixed-bucket histograms, cheap enough for the hot path."""

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field, fields
from functools import partial

from comity.observe.error_codes import ERROR_CODES

BUCKETS_NS = (*(50_000 << power for power in range(12)), 500_000_000, 1_000_000_000, 5_000_000_000)
"""The upper bounds of the latency buckets, in nanoseconds. One more bucket counts all slower values."""

MAX_GROUPS = 10_000
"""The maximum number of per-group latency histograms."""


class Histogram:
    """A latency histogram: a count for each bucket, and the sum of all values in nanoseconds."""

    __slots__ = ("buckets", "failed", "sum_ns")
    edges_ns = BUCKETS_NS

    def __init__(self) -> None:
        self.buckets = [0] * (len(BUCKETS_NS) + 1)
        self.failed = 0
        """The number of observations that were errors. Only the per-group histograms count them."""
        self.sum_ns = 0

    @property
    def count(self) -> int:
        """The number of observations."""
        return sum(self.buckets)

    def observe(self, value_ns: int, times: int = 1) -> None:
        """Record a value `times` times."""
        self.buckets[bisect_left(BUCKETS_NS, value_ns)] += times
        self.sum_ns += value_ns * times

    def percentile(self, share: float) -> int:
        """Return the upper bound of the bucket that contains the quantile `share`, which is between 0 and 1.
        A quantile beyond the last bound is reported as that bound.
        """
        left = share * self.count
        for edge_ns, count in zip(BUCKETS_NS, self.buckets, strict=False):
            left -= count
            if left <= 0:
                return edge_ns
        return BUCKETS_NS[-1]


class BufferedHistogram:
    """A histogram whose values can be recorded by appending them to a list, and are counted in bulk."""

    def __init__(self) -> None:
        self.uncounted: list[int] = []
        """The latest values. Code that appends to this list must call `settle` before it grows large."""
        self._counted = Histogram()

    def settle(self) -> Histogram:
        """Count the latest values, and return the histogram of all values."""
        counted = self._counted
        for bucket, count in Counter(map(partial(bisect_left, BUCKETS_NS), self.uncounted)).items():
            counted.buckets[bucket] += count
        counted.sum_ns += sum(self.uncounted)
        self.uncounted.clear()
        return counted


def counter(text: str) -> int:
    """Declare a counter field with its help text. It is exported as `comity_<field name>`."""
    return field(default=0, metadata={"text": text})


@dataclass(eq=False, slots=True)
class Metrics:
    """All counters and histograms of one node."""

    batches: int = counter("Batches of client commands created.")
    batched_commands: int = counter(
        "Commands in batches. Divide by `comity_batches` for the mean batch size."
    )
    forwarded_batches: int = counter("Batches forwarded to a leader on another node.")
    resent_batches: int = counter("Batches resent after a timeout.")
    read_rounds: int = counter("ReadIndex requests sent to the leader.")
    local_reads: int = counter("Reads served without contacting another node.")
    connections: int = counter("Connections accepted.")
    connections_refused: int = counter("Connections rejected at the connection limit.")
    protocol_errors: int = counter("Connections closed for malformed requests.")
    peer_frames: int = counter("Frames received from peers.")
    peer_messages_refused: int = counter("Peer messages rejected as invalid.")
    peers_lost: int = counter("Peer connections lost.")
    leaders_lost: int = counter(
        "Times this node saw a keyspace without a leader, including leadership transfers."
    )
    quorums_lost: int = counter("Times this node lost contact with a quorum of the metadata group.")
    journal_failures: int = counter("WAL writes that failed because the disk was full.")
    state_failures: int = counter("Storage engine writes that failed.")
    defects: int = counter("Commands that failed with an internal error. The log has the traceback.")
    logins_refused: int = counter("Failed authentication attempts.")
    commands_denied: int = counter("Commands denied by ACL rules.")
    audit_failures: int = counter("Failed audit log writes. Records may be lost; see `comity-audit-failure`.")
    received_bytes: int = counter("Bytes received on client connections that have since closed.")
    sent_bytes: int = counter("Bytes sent on client connections that have since closed.")
    keyspace_hits: int = counter("Successful key lookups by this node's clients.")
    keyspace_misses: int = counter("Lookups of missing keys by this node's clients.")
    probe_connections: int = 0
    """How many of the accepted connections came from the consistency probe."""
    latency: dict[str, Histogram] = field(default_factory=dict)
    """The time from arrival to reply, by command name."""
    groups: dict[int, Histogram] = field(default_factory=dict)
    """The time from arrival to reply, by group ID."""
    own_groups: dict[int, Histogram] = field(default_factory=dict)
    """The part of `groups` that the consistency probe and the key browser have caused."""
    errors: dict[str, int] = field(default_factory=dict)
    """The number of error replies, by error code."""
    wal_appends: BufferedHistogram = field(default_factory=BufferedHistogram)

    @property
    def sync(self) -> Histogram:
        """The duration of a WAL append with its fdatasync."""
        return self.wal_appends.settle()

    def counters(self) -> list[tuple[str, str, int]]:
        """Return the name, help text and value of every counter."""
        described = [(each.name, each.metadata.get("text")) for each in fields(self)]
        return [(name, text, getattr(self, name)) for name, text in described if text]

    def observe_one(self, command: str, group: int, latency_ns: int) -> None:
        """Record the latency of one command, both under its name and under its group."""
        try:
            by_name, by_group = self.latency[command], self.groups[group]
        except KeyError:
            by_name, by_group = self.histogram(command), self.group_histogram(group)
        bucket = bisect_left(BUCKETS_NS, latency_ns)
        by_name.buckets[bucket] += 1
        by_name.sum_ns += latency_ns
        by_group.buckets[bucket] += 1
        by_group.sum_ns += latency_ns

    def observe(self, command: str, latency_ns: int, times: int = 1) -> None:
        """Record the latency of `times` commands."""
        self.histogram(command).observe(latency_ns, times)

    def histogram(self, command: str) -> Histogram:
        """Return the latency histogram of a command, creating it if needed."""
        found = self.latency.get(command)
        if found is None:
            found = self.latency[command] = Histogram()
        return found

    def group_histogram(self, number: int) -> Histogram:
        """Return the latency histogram of a group. Creating one may evict the oldest."""
        found = self.groups.get(number)
        if found is None:
            found = self.groups[number] = Histogram()
            if len(self.groups) > MAX_GROUPS:
                oldest = next(iter(self.groups))
                del self.groups[oldest]
                self.own_groups.pop(oldest, None)
        return found

    def observe_own(self, group: int, latency_ns: int, replies: list[bytes]) -> None:
        """Record in `own_groups` some replies that the group's histogram has recorded."""
        histogram = self.own_groups.setdefault(group, Histogram())
        histogram.observe(latency_ns, len(replies))
        histogram.failed += sum([reply[:1] == b"-" for reply in replies])

    def error(self, reply: bytes, times: int = 1) -> None:
        """Count an error reply under its error code. Beyond 64 codes, only comity's own are added."""
        word = reply[1:33].split(b" ", 1)[0].split(b"\r", 1)[0].decode("latin-1")
        # The errors of scripts and searches can start with any word, so the number of labels is capped.
        if word in self.errors or len(self.errors) < 64 or word in ERROR_CODES:
            self.errors[word] = self.errors.get(word, 0) + times
