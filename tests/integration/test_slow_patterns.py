"""A pattern that backtracks for ever leaves a real node responsive, and its script has no effect."""

from contextlib import closing
from select import select

import pytest
from tests.support.real_nodes import running_cluster
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ENDLESS = """redis.call('SET', KEYS[1], 1)
redis.log(redis.LOG_WARNING, 'matching')
return string.find(('a'):rep(1000), ('a*'):rep(40) .. '.b')"""


def test_endless_pattern_ends_by_a_kill_or_the_time_limit_while_others_are_served(tmp_path):
    with running_cluster(tmp_path, 1) as nodes:
        (node,) = nodes.all
        with closing(node.connect()) as slow, closing(node.connect()) as other:
            assert other("CONFIG", "SET", "busy-reply-threshold", "600000") == b"OK"
            slow.send("EVAL", ENDLESS, "1", "k")
            until("the script to begin", lambda: "matching" in node.output())
            for _ in range(20):
                assert other("SET", "other", "1") == b"OK"
                assert other("GET", "other") == b"1"
            assert not select([slow.socket], [], [], 0)[0]
            assert other("SCRIPT", "KILL") == b"OK"
            assert slow.reply().startswith("ERR Script killed by user")
            assert other("CONFIG", "SET", "comity-script-milliseconds", "200") == b"OK"
            assert slow("EVAL", ENDLESS, "1", "k").startswith("ERR the script ran for too long")
            assert other("EXISTS", "k") == 0
