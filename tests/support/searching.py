"""An in-memory cluster with a search index."""

from tests.support.memory_client import OK, Client, started
from tests.support.recording_cluster import RecordingCluster

CREATE = "FT.CREATE i PREFIX 1 o: SCHEMA n NUMERIC t TAG"
UNKNOWN, UNKNOWN_TO_DROP = "No such index i", "Unknown Index name"


def cluster_with_index(*setup, nodes=3, documents=0, create=CREATE, **options):
    """Return a cluster that has run the `setup` commands, has the index and documents, and a client of it."""
    cluster = started(nodes, RecordingCluster, **options)
    client = Client(cluster)
    for command in (*setup, create):
        assert client(command) == OK
    write_documents(client, range(documents))
    return cluster, client


def write_documents(client, numbers, prefix="o:"):
    if commands := [f"HSET {prefix}{number} n {number} t t{number % 2}" for number in numbers]:
        assert client.pipeline(*commands) == [2] * len(commands)


def found(client, query="*", index="i", **options):
    """Return the keys that a query finds, in the order of their numbers, or the error."""
    reply = client(["FT.SEARCH", index, query, "NOCONTENT", "SORTBY", "n", "LIMIT", 0, 10_000], **options)
    if isinstance(reply, str):
        return reply
    assert reply[0] == len(reply) - 1
    return [key.decode() for key in reply[1:]]


def keys(numbers, prefix="o:"):
    return [f"{prefix}{number}" for number in numbers]


def indexed_groups(cluster, node=1):
    """Return the keyspace of each local replica that has an index."""
    replicas = cluster.hosts[node].router.log_replicas()
    return sorted(each.keyspace_name for each in replicas if each.machine.context.search_indexes)


def isolate(cluster, node):
    others = cluster.hosts.keys() - {node}
    cluster.cut |= {link for other in others for link in ((node, other), (other, node))}
