"""A node replies and stays up for arbitrary command arguments."""

import random

import pytest
from tests.support.memory_cluster import Cluster

from comity.store.command_table import TABLE

ARGUMENTS = [
    word
    for line in (
        "a b:c p:x q:x g:x 1 2 0 -1 9223372036854775807 inf nan * $ > ( [ + - 0-0 STORE STREAMS GROUP COUNT",
        "LIMIT BY GET FIELDS WEIGHTS FROMMEMBER BYRADIUS km MATCH HELP LEFT RIGHT KEYS ONCE REPLACE MAXLEN",
        "~ = EX NX XX CH INCR",
    )
    for word in line.split()
]
SKIPPED = frozenset({b"MONITOR", b"QUIT", b"SHUTDOWN", b"MULTI", b"RESET"})


@pytest.mark.parametrize(
    "text",
    [
        "CONFIG SET save x lua-time-limit",
        "CONFIG SET save " + "x" * 1000,
        "CONFIG SET set-max-intset-entries " + "9" * 30,
        "COMMAND GETKEYS ZUNION",
        "COMMAND GETKEYS OBJECT HELP",
        "COMMAND GETKEYS XREAD STREAMS",
    ],
)
def test_malformed_config_and_command_requests_get_a_reply(text: str) -> None:
    cluster = Cluster(1)
    cluster.elect()
    assert cluster.call(1, tuple(text.split()))
    assert cluster.call(1, ("SET", "a", "1")) == b"+OK\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("wrapper", [(), ("CLIENT", "ONCE", "me", "1")], ids=["alone", "once"])
def test_random_arguments_never_crash_the_node(wrapper: tuple[str, ...]) -> None:
    cluster = Cluster(1)
    cluster.elect()
    for name, replication in (("p", "paxos"), ("q", "quorum"), ("g", "gossip")):
        assert (
            cluster.call(1, ("KEYSPACE", "CREATE", name, "REPLICATION", replication), within_ms=3000)
            == b"+OK\r\n"
        )
    rng = random.Random(1)
    for entry in TABLE.values():
        if entry.name in SKIPPED or "internal" in entry.flags:
            continue
        for count in range(7):
            args = [rng.choice(ARGUMENTS) for _ in range(count)]
            reply = cluster.call(1, (*wrapper, entry.name.decode(), *args))
            waits = cluster.hosts[1].blocked_clients.waiters
            assert reply or waits, (entry.name, args)
            for number in list(waits):
                cluster.hosts[1].blocked_clients.unblock(number, b"")
    assert cluster.call(1, ("SET", "a", "1")) == b"+OK\r\n"
