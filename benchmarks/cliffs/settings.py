"""The conditions under which a workload runs. Each is a context manager that holds for one run."""

import json
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager

from benchmarks.cliffs.connection import Command, Connection, wait_for
from benchmarks.cliffs.operations import serial
from benchmarks.cliffs.servers import VALUE, Server

Listeners = dict[Connection, list[Command]]
"""Connections that must be read during the run, and what each sends after a reply."""
Setting = Callable[[Server], AbstractContextManager[Listeners | None]]


@contextmanager
def eviction(server: Server) -> Iterator[None]:
    """Use a keyspace that is at its memory limit."""
    if all(name != b"pages" for name, *_ in server.admin("KEYSPACE", "LIST")):
        server.change("KEYSPACE", "CREATE", "pages")
        server.admin("CONFIG", "SET", "pages:maxmemory", "2mb", "pages:maxmemory-policy", "allkeys-lru")
    usual, server.prefix = server.prefix, "pages:"
    try:
        server.aim_at_leader("pages")
        server.fill()
        wait_for(lambda: server.keyspace("pages")["keys"] * len(VALUE) < 2 << 20, "eviction")
        yield
    finally:
        server.prefix = usual


@contextmanager
def database_1(server: Server) -> Iterator[None]:
    """Use a numbered database."""
    usual, server.greeting = server.greeting, [("SELECT", 1)]
    try:
        server.fill()
        server.aim_at_leader(":db1")
        yield
    finally:
        server.greeting = usual


@contextmanager
def blocked_client(server: Server) -> Iterator[None]:
    """Keep a client waiting for an unrelated key."""
    with closing(server.connect()) as connection:
        connection.send([("BLPOP", "nothing", 0)])
        yield


@contextmanager
def tracking_client(server: Server) -> Iterator[None]:
    """Keep a client that caches an unrelated key."""
    with closing(server.connect()) as connection:
        connection.pipeline([("HELLO", 3), ("CLIENT", "TRACKING", "ON"), ("GET", "nothing")])
        yield


@contextmanager
def notifications(server: Server) -> Iterator[None]:
    """Turn on all keyspace notifications, with a subscriber to expirations."""
    server.admin("CONFIG", "SET", "notify-keyspace-events", "KEA")
    try:
        with closing(server.connect()) as connection:
            connection("PSUBSCRIBE", "__keyevent@*__:expired")
            yield
    finally:
        server.admin("CONFIG", "SET", "notify-keyspace-events", "")


@contextmanager
def idle_connections(server: Server) -> Iterator[None]:
    """Keep 2,000 connections open."""
    with ExitStack() as stack:
        for _ in range(20):
            [stack.enter_context(closing(server.connect())) for _ in range(100)][-1]("PING")
        yield


@contextmanager
def waiting_jobs(server: Server) -> Iterator[None]:
    """Fill a Laravel queue."""
    with closing(server.connect()) as connection:
        while connection("LLEN", "jobs") < 10_000:
            jobs = [json.dumps({"id": next(serial), "tries": 0, "data": "x" * 350}) for _ in range(1000)]
            connection("RPUSH", "jobs", *jobs)
            connection("RPUSH", "jobs:notify", *[1] * 1000)
    yield


def listeners(count: int, command: Command) -> Setting:
    """Keep connections that send `command`. Unless it subscribes, they send it again after every reply."""

    @contextmanager
    def setting(server: Server) -> Iterator[Listeners]:
        with ExitStack() as stack:
            connections = [stack.enter_context(closing(server.connect())) for _ in range(count)]
            for connection in connections:
                connection.send([command])
            yield {connection: [] if command[0] == "SUBSCRIBE" else [command] for connection in connections}

    return setting


def prepared(*commands: Command) -> Setting:
    """Send some commands before the run."""

    @contextmanager
    def setting(server: Server) -> Iterator[None]:
        with closing(server.connect()) as connection:
            connection.pipeline(commands)
        yield

    return setting
