"""A RESP3 connection that redirects invalidations to itself, as clients written for RESP2 do."""

import pytest
from tests.support.memory_cluster import Cluster


@pytest.mark.slow
@pytest.mark.parametrize(("channel", "messages"), [("__redis__:invalidate", 1), ("news", 0)])
def test_it_also_gets_a_message_if_it_has_subscribed_to_them(channel, messages):
    cluster = Cluster(1)
    cluster.elect()
    cache = cluster.connect(1)
    cluster.send(1, cache, ("CLIENT", "ID"))
    cluster.run(50)
    track = "CLIENT", "TRACKING", "ON", "REDIRECT", int(cluster.received(1, cache)[1:]), "BCAST"
    cluster.send(1, cache, ("HELLO", 3), track, ("SUBSCRIBE", channel))
    cluster.run(500)
    cluster.received(1, cache)
    assert cluster.call(1, ("SET", "k", 1)) == b"+OK\r\n"
    keys = b"*1\r\n$1\r\nk\r\n"
    message = b">3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n" + keys
    assert cluster.received(1, cache) == b">2\r\n$10\r\ninvalidate\r\n" + keys + message * messages
