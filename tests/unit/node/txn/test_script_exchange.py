"""Scripts and functions work at a node that was away when they were loaded."""

import pytest
from tests.support.memory_cluster import Cluster

from comity.store.scripts.lua import sha_of

LIBRARY = "#!lua name=l\nredis.register_function('three', function() return 3 end)"


@pytest.mark.slow
def test_scripts_and_functions_survive_a_rolling_restart() -> None:
    cluster = Cluster(3)
    cluster.elect()
    for command in ("SCRIPT", "LOAD", "return 1"), ("EVAL", "return 2", 0), ("FUNCTION", "LOAD", LIBRARY):
        cluster.call(1, command, within_ms=500)
    for node in (1, 2, 3):
        cluster.kill(node)
        cluster.start(node)
        cluster.run(2000)
        assert cluster.call(node, ("EVALSHA", sha_of(b"return 1"), 0)) == b":1\r\n"
        assert cluster.call(node, ("EVALSHA", sha_of(b"return 2"), 0)) == b":2\r\n"
        assert cluster.call(node, ("FCALL", "three", 0), within_ms=500) == b":3\r\n"


def test_new_link_brings_missed_scripts_but_not_flushed_ones() -> None:
    cluster = Cluster(3)
    cluster.elect()
    cluster.call(1, ("SCRIPT", "LOAD", "return 1"))
    cluster.call(2, ("SCRIPT", "FLUSH"))
    cluster.hosts[1].peers.link_down(2, refused=False)
    cluster.call(1, ("SCRIPT", "LOAD", "return 2"))
    cluster.hosts[1].peers.link_up(2)
    cluster.turn(1)
    exists = ("SCRIPT", "EXISTS", sha_of(b"return 1"), sha_of(b"return 2"))
    assert cluster.call(2, exists, within_ms=500) == b"*2\r\n:0\r\n:1\r\n"
