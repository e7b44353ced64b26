"""The delivery of successful replies to plain connections (see `Connection.is_plain`).

Such a connection waits for exactly one reply, which nothing filters or follows, so the reply goes straight to
the turn's output. Statistics are counted once for commands that have the same name and arrived together.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain, groupby
from operator import attrgetter

from comity.node.clients.command_stats import NULL_REPLIES, CommandStats
from comity.node.clients.connection import IDLE, ClientRequest

_name_and_arrival = attrgetter("info", "arrived_ns")
_commands = attrgetter("commands")


def deliver_plain(
    requests: Sequence[ClientRequest],
    replies: list[bytes],
    output: list[tuple[int, bytes]],
    stats: CommandStats,
    now_ns: int,
    slow_ns: int,
) -> bool:
    """Answer the requests of plain connections that took less than `slow_ns`, and mark them as done. Return
    whether all requests were answered. Each request must have one reply, and no reply may be an error.
    """
    remaining, metrics, left = iter(replies), stats.metrics, len(requests)
    for (info, arrived_ns), alike in groupby(requests, _name_and_arrival):
        took_ns = now_ns - arrived_ns
        if took_ns >= slow_ns:
            list(zip(alike, remaining, strict=False))  # Skip their replies.
            continue
        answered, sent = [], []
        for request, reply in zip(alike, remaining, strict=False):
            connection = request.connection
            if connection.is_plain and not (request.done or connection.flush_scheduled):
                request.done = True
                connection.outstanding = 0
                connection.mode = IDLE
                connection.answered_commands += 1
                connection.sent_bytes += len(reply)
                output.append((connection.number, reply))
                answered.append(request)
                sent.append(reply)
        if not sent:
            continue
        left -= len(sent)
        metrics.histogram(info.name).observe(took_ns, len(sent))
        if info.name == "get":
            misses = sum(map(sent.count, NULL_REPLIES))
            metrics.keyspace_misses += misses
            metrics.keyspace_hits += len(sent) - misses
        elif info.looks_up_keys:
            commands = list(chain.from_iterable(map(_commands, answered)))
            stats.count_lookups(answered[0].connection.database, commands, sent, False)
    return not left
