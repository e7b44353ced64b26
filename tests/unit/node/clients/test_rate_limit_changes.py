"""A per-user rate limit that is set later does not charge for earlier traffic."""

import pytest
from tests.support.memory_cluster import Cluster

REQUESTS, BYTES = "comity-requests-per-user", "comity-bytes-per-user"


@pytest.mark.parametrize(("first", "second"), [(REQUESTS, BYTES), (BYTES, REQUESTS)])
def test_second_limit_does_not_charge_for_traffic_under_the_first(first, second):
    cluster = Cluster(1)
    cluster.elect()
    cluster.run(100)
    assert cluster.call(1, ("CONFIG", "SET", first, "1000000"), within_ms=500) == b"+OK\r\n"
    clients = cluster.hosts[1].clients
    connection = next(iter(clients.connections.values()))
    assert not clients.rate_limiter.charge(connection, 500_000, 500_000)
    assert cluster.call(1, ("CONFIG", "SET", second, "1000"), within_ms=500) == b"+OK\r\n"
    cluster.run(1000)
    assert not clients.rate_limiter.charge(connection, 1, 1)
