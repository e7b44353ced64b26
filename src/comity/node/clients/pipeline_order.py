"""The rules for linearizable pipelines in leaderless groups, where each key waits for the previous one."""

from itertools import groupby, islice

from comity.node.clients.connection import Connection

MAX_SERIAL_STEPS = 32
"""How many operations of one request may run one after another. A request is answered as a whole, and
clients give up after a few seconds without a reply.
"""


def is_unordered(connection: Connection) -> bool:
    """Return whether a connection's linearizable commands on different keys may run in parallel.

    A client asks for that with `ALLOW_ANY_ORDER`, as `comity import` does, to save a round trip for each key.
    """
    return connection.session.is_unordered or any(each.session.is_unordered for each in connection.origins())


def batch_limit(connection: Connection, limit: int) -> int:
    """Return how many of the first `limit` queued commands may form one request. Repeats of a command on one
    key count once, because an atomic protocol runs them together.
    """
    if is_unordered(connection):
        return limit
    steps = groupby(islice(connection.queue, limit), lambda args: args[:2])
    return sum(len(list(step)) for _, step in islice(steps, MAX_SERIAL_STEPS))


def is_serial(connection: Connection) -> bool:
    """Return whether a connection's next request is short and ordered. Its duration then shows no queue."""
    return not is_unordered(connection) and batch_limit(connection, MAX_SERIAL_STEPS + 1) <= MAX_SERIAL_STEPS
