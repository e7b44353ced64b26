"""The rows for commands that a node answers itself, with many clients, subscriptions and users."""

import resource
from contextlib import closing

from benchmarks.cliffs.servers import Server
from benchmarks.stalls.collection_rows import members
from benchmarks.stalls.rows import DataSet, Size, load, member, read, write
from comity.units import MIB

SUBSCRIPTIONS = 100_000
CLIENTS, LISTENERS, USERS, PATTERNS = 9000, 100, 200, 990


def _connect_clients(server: Server, size: Size) -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    for _ in range(size.of(CLIENTS)):
        server.enter_context(closing(server.connect()))("PING")
    load(
        server, size.of(USERS), lambda part: [("ACL", "SETUSER", member(n), "+@all", "-@admin") for n in part]
    )


def _subscribe(server: Server, size: Size) -> None:
    listener = server.enter_context(closing(server.connect()))
    listener.send([("SUBSCRIBE", *members(size.of(SUBSCRIPTIONS)))])
    confirmed = 0
    while confirmed < size.of(SUBSCRIPTIONS):
        confirmed += len(listener.receive())
    for _ in range(LISTENERS):
        server.enter_context(closing(server.connect()))("SUBSCRIBE", "news")


PUBSUB = DataSet(
    "pubsub",
    _subscribe,
    [
        read("PUBSUB CHANNELS *9"),
        read(
            "PUBSUB NUMSUB of 100,000 channels",
            lambda size: [("PUBSUB", "NUMSUB", *members(size.of(SUBSCRIPTIONS)))],
        ),
        read("SUBSCRIBE to 100,000 channels", lambda size: [("SUBSCRIBE", *range(size.of(SUBSCRIPTIONS)))]),
        read(
            "PSUBSCRIBE to 100,000 patterns",
            lambda size: [("PSUBSCRIBE", *[f"{n}:*" for n in range(size.of(SUBSCRIPTIONS))])],
        ),
        read("PUBLISH of 1 MiB to 100 clients", lambda size: [("PUBLISH", "news", bytes(size.of(MIB)))]),
    ],
)
CONNECTIONS = DataSet(
    "9,000 clients",
    _connect_clients,
    [
        read("CLIENT LIST"),
        read("CLIENT KILL USER member-000000000"),
        read("INFO everything"),
        read("COMMAND DOCS"),
        read("CONFIG GET *"),
        read("ACL LIST"),
        write(
            "ACL SETUSER with 990 patterns",
            lambda size: [("ACL", "SETUSER", "app", *[f"~{n}:*" for n in range(size.of(PATTERNS))])],
        ),
    ],
)
