"""The commit of a script moves ahead of the recent writes in its batch."""

from tests.support.memory_client import Client, started

from comity.node.runtime.config import NodeLimits
from comity.units import MILLISECOND_NS


def test_script_keeps_its_own_deadline():
    cluster = started(bounds=NodeLimits(batches_in_flight=1, request_deadline_ns=200 * MILLISECOND_NS))
    leader = cluster.elect()
    first, overtaken, script = (Client(cluster, leader) for _ in range(3))
    assert script(["EVAL", "return redis.call('SET', KEYS[1], 0)", 1, "c"]) == b"OK"
    cluster.cut |= {(leader, node) for node in cluster.hosts}
    first.send("SET a 1")
    cluster.run(10)
    overtaken.send("SET b 1")
    cluster.run(80)
    script.send(["EVAL", "return redis.call('SET', KEYS[1], 1)", 1, "c"])
    cluster.run(190)
    assert not cluster.received(leader, script.connection)
    cluster.run(20)
    assert [each.receive()[0].split()[0] for each in (overtaken, script)] == ["INDETERMINATE"] * 2
