"""A proxy reuses the IDs of its requests, and gives up those that the group no longer knows."""

from types import SimpleNamespace

import pytest
from tests.support.memory_client import OK, Client, started

from comity.formats.versions import FIRST, WITH_TICKETS, Formats
from comity.node.groups import idempotency
from comity.store.limits import ReplicatedLimits, StoreLimits


@pytest.mark.slow
def test_writes_before_format_11_take_few_sessions_and_outlast_their_eviction():
    limits = StoreLimits(replicated=ReplicatedLimits(clients=4))
    cluster = started(formats=Formats(FIRST, WITH_TICKETS - 1), limits=limits)
    proxied, direct = Client(cluster, 1), Client(cluster, 3)
    assert proxied("KEYSPACE CREATE o REPLICAS 1 NODES 3") == OK
    cluster.run(500)
    sessions = cluster.hosts[3].router.tables[0].route_key(b"o:n").machine.context.clients

    def evict_with(clients):
        assert direct.pipeline(*(f"CLIENT ONCE {each} 1 SET o:k v" for each in clients)) == [OK] * 4

    for _ in range(3):
        assert (proxied("SET o:n 0"), proxied("INCR o:n")) == (OK, 1)
    many = ["SET o:k v"] * (idempotency.MAX_WRAPPED_WRITES + 1)
    assert proxied.pipeline(*many) == [OK] * len(many)
    assert len(sessions) == 1
    evict_with("abcd")
    assert proxied("INCR o:n") == 2
    evict_with("efgh")
    executed = [reply for reply in proxied.pipeline("INCR o:m", "INCR o:m") if isinstance(reply, int)]
    assert proxied.pipeline("INCR o:m", "INCR o:m") == [len(executed) + 1, len(executed) + 2]


@pytest.mark.parametrize("is_reused", [False, True])
@pytest.mark.parametrize("result", [b"+OK\r\n", b"-TRYAGAIN no leader\r\n"])
def test_channel_is_released_until_that_succeeds_for_its_last_ticket(monkeypatch, result, is_reused):
    calls = []
    monkeypatch.setattr(idempotency, "new_session", lambda _: None)
    monkeypatch.setattr(idempotency, "submit_and_gather", lambda _, *call: calls.append(call))
    ids = idempotency.ProxyRequestIds(SimpleNamespace(node=1, incarnation=1, random_bytes=bytes))
    ids.free_channel(ids.next_ticket())
    ids.release_tickets(None, 10)
    _, done, _ = calls.pop()
    if is_reused:
        ids.free_channel(ids.next_ticket())
    done([result])
    ids.release_tickets(None, 10)
    released = [sequence for ((_, _, sequence, _),), _, _ in calls]
    assert released == ([b"2"] if is_reused else [] if result == b"+OK\r\n" else [b"1"])


def test_short_client_command_is_not_taken_for_a_proxied_write():
    args = b"CLIENT ONCE node:1f:1 1 FLUSHALL".split()
    assert [count for count in range(1, 6) if idempotency.is_proxied_write(args[:count])] == [5]
