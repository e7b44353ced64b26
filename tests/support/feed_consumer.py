"""A consumer of a change feed in the in-memory cluster."""

from tests.support.memory_client import OK, Client, started

from comity.formats.resp import as_mapping


def cluster_with_feed(options="", nodes=3):
    """Return a cluster whose keyspace `o` has a feed and these options of KEYSPACE CREATE, and a client."""
    cluster = started(nodes)
    client = Client(cluster)
    assert client(f"KEYSPACE CREATE o {options}") == OK
    assert client("CONFIG SET o:comity-changes yes") == OK
    return cluster, client


def run_until(cluster, condition, within_ms=20_000):
    for _ in range(within_ms // 10):
        if condition():
            return
        cluster.run(10)
    raise AssertionError("the condition did not come true")


def finish_migrations(cluster, within_ms=20_000):
    def is_over():
        catalogues = [host.metadata_group.catalogue for host in cluster.hosts.values()]
        return not any(each.migrations or each.desired for each in catalogues)

    run_until(cluster, is_over, within_ms)


def brief(events):
    return [(event[b"op"], event[b"key"], event[b"value"]) for event in events]


class Consumer:
    """Keeps a cursor, which starts at `$` unless one is given."""

    def __init__(self, cluster, keyspace="o", node=1, cursor=None):
        self.cluster, self.keyspace, self.cursor = cluster, keyspace, cursor or "$"
        self.move_to(node)
        if cursor is None:
            assert self.read() == []

    def move_to(self, node):
        self.client = Client(self.cluster, node)

    def send(self, options=""):
        self.client.send(["COMITY.CHANGES", self.keyspace, self.cursor, *options.split()])

    def take(self, reply):
        """Return the events of a reply and keep its cursor, or return the text of an error."""
        if isinstance(reply, str):
            return reply
        self.cursor, events = reply
        return [event if isinstance(event, dict) else as_mapping(event) for event in events]

    def receive(self, within_ms=10_000):
        (reply,) = self.client.receive(within_ms=within_ms)
        return self.take(reply)

    def read(self, options=""):
        self.send(options)
        return self.receive()

    def drain(self, options=""):
        events = []
        while page := self.read(options):
            assert isinstance(page, list), page
            events += page
        return events
