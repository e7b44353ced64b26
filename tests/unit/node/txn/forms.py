"""Builds transactions, scripts and small clusters for the tests of this folder."""

from tests.support.memory_client import Client, started
from tests.support.settling import run_until_settled


def multi(*commands):
    return ["MULTI", *commands, "EXEC"]


def script(*commands, keys=None, then=""):
    """Return an EVAL that replies with the results of the commands. By default it declares their keys."""
    words = [command.split() for command in commands]
    keys = [each[1] for each in words] if keys is None else keys
    calls = ", ".join(f"redis.call({str(each)[1:-1]})" for each in words)
    return ["EVAL", f"local results = {{{calls}}} {then} return results", len(keys), *keys]


def prepare(client, *commands):
    """Run commands that must succeed, and wait for the changes of keyspaces among them."""
    for command in commands:
        assert not isinstance(reply := client(command), str), reply
        if command[:8] == "KEYSPACE":
            run_until_settled(client.cluster, step_ms=10)
    return client


def single_node(*commands, **options):
    """Return the client of a new node that has run the commands."""
    return prepare(Client(started(1, **options)), *commands)


def distant_tags(client, database):
    """Return two hash tags, which are in different shards if the database has several."""
    route = client.cluster.hosts[client.node].router.tables[database].route_key
    tags = sorted([f"{{{number}}}" for number in range(16)], key=lambda tag: route(tag.encode()).number)
    return tags[0], tags[-1]
