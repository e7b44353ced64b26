"""A restarted node is ready only once it may authorize its users."""

import pytest
from tests.support.acl_cluster import AclCluster


@pytest.mark.slow
@pytest.mark.parametrize("restarted", [(2,), (1, 2, 3)], ids=["one", "all"])
def test_node_serves_as_soon_as_it_is_ready(restarted):
    cluster = AclCluster()
    for node in restarted:
        cluster.kill(node)
    for node in restarted:
        cluster.start(node)
    for _ in range(5000):
        cluster.run(1)
        if cluster.hosts[2].health()[0]:
            break
    assert cluster.hosts[2].health() == (True, "ready")
    assert cluster.call(2, ("SET", "app:1", "x"), within_ms=2000) == b"+OK\r\n"
