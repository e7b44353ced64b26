"""The delivery of successful replies to plain connections (see `Connection.is_plain`).

Such a connection waits for exactly one reply, which nothing filters or follows, so the reply goes straight to
the turn's output.
"""

from collections.abc import Sequence
from itertools import accumulate, compress, groupby, repeat
from operator import attrgetter, eq

from comity.node.clients.accounting import Accounting
from comity.node.clients.plain import answer_plain, answer_plain_exec
from comity.node.clients.request import ClientRequest

_count, _is_exec = attrgetter("count"), attrgetter("info.has_nested_replies")


def deliver_plain(
    requests: Sequence[ClientRequest],
    replies: list[bytes],
    output: list[tuple[int, bytes]],
    accounting: Accounting,
) -> bool:
    """Append to `output` the replies to plain connections, and mark their requests as done. Return whether
    all requests were answered. No reply may be an error.

    A request is left to the caller if its connection is not plain or has other output pending.
    """
    total = len(requests)
    if total != len(replies):
        requests, replies = _single_commands(requests, replies)
    answered: list[bool] = []
    unused = iter(replies)
    for is_exec, alike in groupby(requests, _is_exec):
        answered += map(answer_plain_exec if is_exec else answer_plain, alike, unused, repeat(output))
    if not all(answered):
        requests, replies = list(compress(requests, answered)), list(compress(replies, answered))
    accounting.on_plain_answered(requests, replies)
    return len(requests) == total


def _single_commands(
    requests: Sequence[ClientRequest], replies: list[bytes]
) -> tuple[list[ClientRequest], list[bytes]]:
    """Return the requests that have one command, and their replies."""
    counts = list(map(_count, requests))
    is_single = list(map(eq, counts, repeat(1)))
    positions = compress(accumulate(counts, initial=0), is_single)
    return list(compress(requests, is_single)), list(map(replies.__getitem__, positions))
