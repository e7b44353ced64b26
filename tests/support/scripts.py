"""Helpers for tests of scripts in the in-memory cluster."""

from tests.support.memory_client import Client
from tests.support.memory_cluster import encode


def call(client, *commands):
    """Send commands, each a tuple of words, as one pipeline, and return the last reply."""
    client.cluster.send(client.node, client.connection, *commands)
    return client.receive(len(commands))[-1]


def evaluate(client, text, *keys):
    return call(client, ("EVAL", text, len(keys), *keys))


def send_together(*pipelines):
    """Deliver each (client, commands) before any node takes its next turn."""
    for client, commands in pipelines:
        host = client.cluster.hosts[client.node]
        host.set_time(client.cluster.now_ns, client.cluster.wall_ms)
        host.client_input.on_data(client.connection, b"".join(map(encode, commands)))
    for client, _ in pipelines:
        client.cluster.hosts[client.node].speculator.tick()
    for client, _ in pipelines:
        client.cluster.turn(client.node)


def clients(cluster, *nodes):
    return [Client(cluster, node) for node in nodes]
