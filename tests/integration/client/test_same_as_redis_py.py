"""Results, errors and subscriptions of comity's clients equal those of the installed redis-py."""

import pytest
import redis
from tests.integration.client.adapters import BlockingWrapper
from tests.support.waiting import until

PIPELINES = {
    "callbacks": lambda pipe: pipe.set("a", 1).hset("b", "f", 2).hgetall("b").ping().incrbyfloat("a", 0.5),
    "options": lambda pipe: (
        pipe.zadd("b", {"m": 2}).zrange("b", 0, -1, withscores=True).set("a", 1, get=True)
    ),
    "not sent": lambda pipe: pipe.mget([]).incr("count").mget([]).get("a"),
    "error when run": lambda pipe: pipe.set("a", "text").incr("a").incr("count"),
    "error when queued": lambda pipe: pipe.incr("count").execute_command("GET").mget([]).incr("count"),
}


def comparable(value):
    if isinstance(value, list):
        return [comparable(each) for each in value]
    return (type(value), str(value)) if isinstance(value, Exception) else value


def outcome(client, queue, transaction, raise_on_error):
    client.delete("count", "a", "b")
    try:
        result = queue(client.pipeline(transaction)).execute(raise_on_error)
    except redis.RedisError as error:
        result = error
    return comparable(result), client.get("count")


@pytest.mark.parametrize("protocol", [2, 3])
def test_pipeline_results_and_errors_equal_those_of_redis_py(connect, proxy, protocol):
    client = connect(protocol=protocol)
    with redis.Redis("127.0.0.1", proxy.node_port, protocol=protocol) as plain:
        for name, queue in PIPELINES.items():
            for flags in (False, False), (False, True), (True, False), (True, True):
                ours, theirs = outcome(client, queue, *flags), outcome(plain, queue, *flags)
                assert ours == theirs, (name, flags)


@pytest.mark.parametrize("protocol", [2, 3])
def test_subscription_resumes_after_its_connection_is_closed(connect, plain_client, protocol):
    client = connect(protocol=protocol, client_name="subscriber")
    subscription = client.pubsub()
    subscription.subscribe("news")

    def arrives(text):
        plain_client.publish("news", text)
        return (subscription.get_message(timeout=0.05) or {}).get("data") == text

    until("the first message", lambda: arrives(b"first"), 10)
    for each in plain_client.client_list():
        if each["name"] == "subscriber":
            plain_client.client_kill_filter(_id=each["id"])
    until("a message after the reconnection", lambda: arrives(b"second"), 10)
    subscription.aclose() if isinstance(client, BlockingWrapper) else subscription.close()
