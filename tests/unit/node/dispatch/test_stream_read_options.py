"""XREADGROUP with a group or consumer that is named like a keyword."""

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster


@pytest.mark.parametrize(
    ("group", "rest"),
    [("streams", "c"), ("g", "STREAMS"), ("block", "streams"), ("g", "c COUNT 1 NOACK CLAIM 99999")],
)
def test_xreadgroup_blocks_until_its_stream_has_an_entry(group, rest):
    cluster = settled_cluster(Cluster(1))
    assert cluster.call(1, ("XGROUP", "CREATE", "x", group, "$", "MKSTREAM")) == b"+OK\r\n"
    client = cluster.connect(1)
    cluster.send(1, client, ("XREADGROUP", "GROUP", group, *rest.split(), "BLOCK", 0, "STREAMS", "x", ">"))
    cluster.run(100)
    assert cluster.received(1, client) == b""
    cluster.call(1, ("XADD", "x", "7-1", "f", "v"))
    cluster.run(100)
    assert b"7-1" in cluster.received(1, client)


def test_acl_checks_the_key_of_a_group_named_streams():
    cluster = settled_cluster(Cluster(1))
    assert cluster.call(1, ("ACL", "SETUSER", "app", "+@all", "~x"), within_ms=4000) == b"+OK\r\n"
    check = ("ACL", "DRYRUN", "app", "XREADGROUP", "GROUP", "streams", "c", "STREAMS")
    assert cluster.call(1, (*check, "x", ">")) == b"+OK\r\n"
    assert b"'secret'" in cluster.call(1, (*check, "secret", ">"))


def test_xread_blocks_in_a_pipeline_of_others_that_do_not():
    cluster = settled_cluster(Cluster(1))
    client, plain = cluster.connect(1), ("XREAD", "STREAMS", "x", 0)
    cluster.send(1, client, *[plain] * 4, ("XREAD", "BLOCK", 0, "STREAMS", "x", 0))
    cluster.run(100)
    assert cluster.received(1, client) == b"*-1\r\n" * 4
    cluster.call(1, ("XADD", "x", "7-1", "f", "v"))
    cluster.run(100)
    assert b"7-1" in cluster.received(1, client)
