"""A transaction whose deadline passes during a fetch blames a quorum only if its groups do not answer."""

import pytest
from tests.support.queue_cluster import DEADLINE_MS, GATEWAY, Queues

from comity.node.txn.execute import fetched

pytestmark = pytest.mark.slow

SCRIPT = "EVAL redis.call('INCR',KEYS[1])redis.call('INCR',KEYS[2]) 2 {a} {b}"


@pytest.mark.parametrize(
    ("waited_ms", "has_majority", "error"),
    [
        (DEADLINE_MS - 100, True, "TRYAGAIN the transaction kept conflicting"),
        (DEADLINE_MS - 100, False, "CLUSTERDOWN no quorum"),
        (100, True, "CLUSTERDOWN no quorum"),
    ],
    ids=["short fetch", "short fetch from a stalled group", "long fetch"],
)
def test_error_names_what_has_used_up_the_time(monkeypatch, waited_ms, has_majority, error):
    cluster, held = Queues(shards=3), []
    if not has_majority:
        cluster.lose_majority()
        cluster.worker(GATEWAY, "GET {a}")
        cluster.run(DEADLINE_MS // 2)
    fetch = fetched.FetchedKeysExecutor._fetch
    monkeypatch.setattr(fetched.FetchedKeysExecutor, "_fetch", lambda *arguments: held.append(arguments))
    monkeypatch.setattr(fetched, "read_from_groups", lambda *_: None)
    client = cluster.worker(GATEWAY, SCRIPT)
    cluster.run(waited_ms)
    (arguments,) = held
    cluster.hosts[GATEWAY].set_time(cluster.now_ns, cluster.wall_ms)
    fetch(*arguments)
    cluster.turn(GATEWAY)
    (reply,) = client.receive()
    assert reply.startswith(error)
