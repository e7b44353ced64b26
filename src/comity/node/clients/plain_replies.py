"""The delivery of successful replies to plain connections (see `Connection.is_plain`).

Such a connection waits for exactly one reply, which nothing filters or follows, so the reply goes straight to
the turn's output. Statistics are counted once for commands that have the same name and arrived together.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, chain, compress, groupby, repeat
from operator import attrgetter, eq

from comity.node.clients.command_stats import NULL_REPLIES, CommandStats
from comity.node.clients.connection import answer_plain, answer_plain_exec
from comity.node.clients.monitor import Monitor
from comity.node.clients.request import ClientRequest
from comity.node.clients.trace_sampler import TraceSampler
from comity.node.runtime.context import NodeContext

_name_and_arrival = attrgetter("info", "arrived_ns")
_commands, _connection, _count = attrgetter("commands"), attrgetter("connection"), attrgetter("count")


def deliver_one(
    request: ClientRequest, reply: bytes, output: list[tuple[int, bytes]], context: NodeContext, slow_ns: int
) -> bool:
    """Answer and count a lone request, and return True, unless it is slow, has failed or
    `has_inspected_reply`.
    """
    info, metrics, took_ns = request.info, context.metrics, context.now_ns - request.arrived_ns
    if took_ns >= slow_ns or reply[:1] == b"-" or info.has_inspected_reply:
        return False
    if not answer_plain(request, reply, output):
        return False
    if info.looks_up_keys:
        if reply in NULL_REPLIES:
            metrics.keyspace_misses += 1
        else:
            metrics.keyspace_hits += 1
    metrics.observe_one(info.label, request.connection.group_id, took_ns)
    return True


def single_commands(
    requests: Sequence[ClientRequest], replies: list[bytes]
) -> tuple[list[ClientRequest], list[bytes]]:
    """Return the requests that have one command, and their replies."""
    counts = list(map(_count, requests))
    is_single = list(map(eq, counts, repeat(1)))
    positions = compress(accumulate(counts, initial=0), is_single)
    return list(compress(requests, is_single)), list(map(replies.__getitem__, positions))


def deliver_plain(
    requests: Sequence[ClientRequest],
    replies: list[bytes],
    output: list[tuple[int, bytes]],
    stats: CommandStats,
    now_ns: int,
    monitor: Monitor,
    sampler: TraceSampler,
) -> bool:
    """Append to `output` the replies to plain connections, and mark their requests as done. Return whether
    all requests were answered.

    A request is left to the caller if it may be traced as slow, or if its connection is not plain or has
    other output pending. Each request must have one reply, and no reply may be an error.
    """
    start, metrics, complete = 0, stats.metrics, True
    for (info, arrived_ns), group in groupby(requests, _name_and_arrival):
        alike = list(group)
        sent = replies[start : start + len(alike)]
        start += len(alike)
        if (is_slow := now_ns - arrived_ns >= monitor.threshold_ns) and sampler.wants_slow():
            complete = False
            continue
        answered = list(
            map(answer_plain_exec if info.has_nested_replies else answer_plain, alike, sent, repeat(output))
        )
        if not all(answered):
            complete = False
            if not any(answered):
                continue
            alike, sent = list(compress(alike, answered)), list(compress(sent, answered))
        if is_slow:
            monitor.record_latency(alike, now_ns - arrived_ns)
        metrics.histogram(info.label).observe(now_ns - arrived_ns, len(sent))
        if info.name == "get":
            misses = sum(map(sent.count, NULL_REPLIES))
            metrics.keyspace_misses += misses
            metrics.keyspace_hits += len(sent) - misses
        elif info.looks_up_keys:
            commands = list(chain.from_iterable(map(_commands, alike)))
            stats.count_lookups(alike[0].connection.database, commands, sent, False)
        elif info.has_nested_replies:
            for connection, reply in zip(map(_connection, alike), sent, strict=True):
                stats.count_transaction(connection, connection.end_exec(), reply)
    return complete
