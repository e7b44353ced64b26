"""Helpers that read decoded replies and INFO from the in-memory cluster."""

from tests.support.replies import parse_replies


def replies(cluster, node, *commands, connection=None):
    """Send a pipeline, on a new connection unless one is given, and return all its decoded replies."""
    connection = connection or cluster.connect(node)
    cluster.send(node, connection, *commands)
    data = b""
    for _ in range(3000):
        data += cluster.received(node, connection)
        if len(found := parse_replies(data)) >= len(commands):
            return found
        cluster.run(1)
    raise AssertionError(f"only these replies arrived: {data!r}")


def info(cluster, node):
    (text,) = replies(cluster, node, ("INFO", "everything"))
    return dict(line.split(":", 1) for line in text.decode().splitlines() if ":" in line)
