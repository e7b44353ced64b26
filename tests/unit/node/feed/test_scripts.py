"""The events of scripts, whose writes the node rewrites before it logs them."""

import pytest
from tests.support.feed_consumer import Consumer, brief, cluster_with_feed


def test_scripts_of_one_batch_each_have_their_event():
    cluster, client = cluster_with_feed(nodes=1)
    consumer = Consumer(cluster)
    client.pipeline(*[["EVAL", "return redis.call('LPUSH', KEYS[1], 'x')", "1", "o:list"]] * 40)
    assert brief(consumer.drain()) == [(b"lpush", b"o:list", None)] * 40


def test_key_that_a_script_across_groups_creates_and_deletes_gets_no_made_up_value():
    cluster, client = cluster_with_feed(nodes=1)
    consumer = Consumer(cluster)
    script = "redis.call('SADD', KEYS[1], 'x') redis.call('DEL', KEYS[1]) redis.call('SET', KEYS[2], 'y')"
    client.pipeline(["EVAL", script, "2", "o:brief", "other"])
    assert brief(consumer.drain()) == [(b"sadd", b"o:brief", None), (b"del", b"o:brief", None)]


@pytest.mark.parametrize("declared", [["1", "other"], ["1", "o:unused"]])
def test_pipeline_with_scripts_across_groups_has_an_event_for_each_write(declared):
    cluster, client = cluster_with_feed(nodes=1)
    consumer = Consumer(cluster)
    client.pipeline(*[["EVAL", "return redis.call('INCR', 'other')", *declared], "LPUSH o:list x"] * 6)
    assert brief(consumer.drain()) == [(b"lpush", b"o:list", None)] * 6
