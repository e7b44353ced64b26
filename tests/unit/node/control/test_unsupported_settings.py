"""A setting that a keyspace's replication mode cannot honour is rejected, whichever comes first."""

import pytest
from tests.support.memory_client import OK, Client, started

pytestmark = pytest.mark.slow

ENGINE = "engine URL simulated://k"
LEADERLESS = ("paxos", "quorum", "gossip")
CONFLICTS = [
    *((mode, "k", "k:maxmemory 1mb") for mode in (*LEADERLESS, ENGINE)),
    *((mode, "k", "notify-keyspace-events KEA") for mode in (*LEADERLESS, ENGINE)),
    ("gossip", "k", "k:maxmemory 1mb k:maxmemory-policy volatile-lru"),
    (ENGINE, "k", "k:maxmemory 1mb k:maxmemory-policy allkeys-lru"),
    ("gossip", ":db1", "maxmemory 1mb"),
]


def connect(**options):
    cluster = started(1, **options)
    cluster.run(1500)
    return Client(cluster)


def is_rejected(reply):
    return "is not supported in keyspace" in str(reply) and "nothing was done" in str(reply)


@pytest.mark.parametrize(("mode", "name", "setting"), CONFLICTS)
def test_setting_after_the_keyspace_is_rejected(mode, name, setting):
    client = connect()
    assert client(f"KEYSPACE CREATE {name} REPLICATION {mode}") == OK
    assert is_rejected(client(f"CONFIG SET {setting}"))
    assert client(f"CONFIG GET {setting.split()[0]}")[1:] in ([], [b""], [b"0"])


@pytest.mark.parametrize(("mode", "name", "setting"), CONFLICTS)
def test_change_of_mode_after_the_setting_is_rejected(mode, name, setting):
    client = connect()
    assert client.pipeline(f"KEYSPACE CREATE {name}", f"CONFIG SET {setting}") == [OK, OK]
    assert is_rejected(client(f"KEYSPACE ALTER {name} REPLICATION {mode}"))
    assert client(f"KEYSPACE DROP {name} DELETE") == OK


@pytest.mark.parametrize(
    ("name", "setting", "exemption"),
    [
        ("k", "notify-keyspace-events KEA", "comity-partial-notifications yes"),
        (":db1", "maxmemory 1mb", ":db1:maxmemory 0"),
    ],
)
def test_creation_after_the_setting_needs_an_exemption(name, setting, exemption):
    client, create = connect(), f"KEYSPACE CREATE {name} REPLICATION gossip"
    assert client(f"CONFIG SET {setting}") == OK
    assert is_rejected(client(create))
    assert client.pipeline(f"CONFIG SET {exemption}", create) == [OK, OK]
    assert is_rejected(client(f"CONFIG RESET 0 {exemption.split()[0]}"))


def test_policy_of_a_limited_keyspace_must_stay_supported():
    client = connect()
    assert client("KEYSPACE CREATE k REPLICATION quorum") == OK
    assert client("CONFIG SET k:maxmemory 1mb k:maxmemory-policy allkeys-lru") == OK
    assert is_rejected(client("CONFIG SET k:maxmemory-policy noeviction"))
    assert client("CONFIG SET k:maxmemory-policy allkeys-lfu") == OK


def test_prefix_default_is_rejected():
    assert "leave out the prefix" in connect()("CONFIG SET default:maxmemory 1mb")
