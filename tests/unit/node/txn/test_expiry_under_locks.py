"""A key or field expires after a cross-shard transaction has read it, and before its other shard votes."""

import pytest
from tests.support.memory_client import Client, started
from tests.support.slow_coordinator import delay

TTL_MS = 60
LEASE = "a:lease"
READ, LIST = f"HGET {LEASE} holder", "KEYS a:l*"
EXPIRE = {"key": f"PEXPIRE {LEASE} {TTL_MS}", "field": f"HPEXPIRE {LEASE} {TTL_MS} FIELDS 1 holder"}


def multi(*commands):
    return ["MULTI", *commands, "EXEC"]


def script(*commands):
    calls = ", ".join(f"redis.call{tuple(command.split())}" for command in commands)
    return [["EVAL", f"return {{{calls}}}", 1, LEASE]]


WRITE = "SET b:data new"
FORMS = {
    "multi": multi(READ, WRITE),
    "watch": [f"WATCH {LEASE}", *multi(WRITE)],
    "script": script(READ, WRITE),
    "databases": multi(READ, "SELECT 1", WRITE),
    "listing": multi(LIST, WRITE),
    "listing script": script(LIST, WRITE),
}
OBSERVERS = {
    "read": [READ],
    "transaction": multi(READ),
    "writing transaction": multi(READ, "SET a:other 1"),
    "cross-shard read": multi(READ, "GET other"),
    "cross-shard write": multi(READ, "SET other 1"),
    "script": script(READ),
    "cross-shard script": script(READ, "GET other"),
    "listing": [LIST],
    "listing script": script(LIST),
    "search": ["FT.SEARCH leases * NOCONTENT"],
}


def begin(client, commands):
    """Send the commands, and leave the last reply unread."""
    if commands[:-1]:
        client.pipeline(*commands[:-1])
    client.send(commands[-1])
    return client


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("ttl", EXPIRE)
@pytest.mark.parametrize("form", FORMS)
def test_nobody_sees_the_expiry_before_the_transaction_is_decided(form, ttl):
    database = int(form == "databases")
    cluster = started(keyspaces=("default",) if database else ("default", "a", "b"))
    host, client, data = cluster.hosts[1], Client(cluster), Client(cluster, 2, database)
    data("SET b:data old")
    assert client(f"FT.CREATE leases PREFIX 1 {LEASE} SCHEMA holder TAG") == b"OK"
    cluster.run(200)
    client.pipeline(f"HSET {LEASE} holder me", EXPIRE[ttl])
    late = host.router.tables[database].route_key(b"b:data").number
    resume = delay(host.coordinator, lambda request: request.participant == late)
    transaction = begin(Client(cluster), FORMS[form])
    cluster.run(20)
    shard = host.router.tables[0].route_key(LEASE.encode())
    assert shard.has_locks
    assert client(READ, within_ms=10) == b"me"

    cluster.run(TTL_MS)
    assert client.pipeline(*multi("GET a:unlocked"))[-1] == [None]
    observers = {
        (name, role): begin(Client(cluster, node), commands)
        for role, node in (("leader", shard.leader), ("follower", shard.leader % 3 + 1))
        for name, commands in OBSERVERS.items()
    }
    cluster.run(20)
    assert not {name: seen for name, each in observers.items() if (seen := each.receive(within_ms=2))}
    assert data("GET b:data") == b"old"

    resume()
    cluster.turn(1)
    assert transaction.receive()[0][-1] == b"OK"
    for (name, role), observer in observers.items():
        (seen,) = observer.receive()
        # A hash whose last field has expired is listed until it is reclaimed.
        is_listed = ttl == "field" and "listing" in name and seen in ([b"a:lease"], [[b"a:lease"]])
        assert is_listed or not (seen and seen[0]), (name, role)
    assert data("GET b:data") == b"new"
