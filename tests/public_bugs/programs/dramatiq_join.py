"""A delayed message of Dramatiq has been processed when `join` returns, which its users' tests rely on."""

import itertools
import time
import uuid

import dramatiq
import redis
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import Retries


def send_and_join(url):
    broker, done = RedisBroker(url=url, namespace=uuid.uuid4().hex, middleware=[Retries()]), set()

    @dramatiq.actor(broker=broker)
    def finish(number):
        done.add(number)

    worker = dramatiq.Worker(broker, worker_timeout=100)
    worker.start()
    for number in itertools.count():
        try:
            finish.send_with_options(args=(number,), delay=100)
            broker.join(finish.queue_name)
        except redis.RedisError:
            time.sleep(1)
        else:
            worker.join()
            assert number in done, f"join returned before message {number} was processed"


async def test_join_waits_for_a_delayed_message(comity_simulation):
    comity_simulation.start("dramatiq_join:send_and_join", comity_simulation.url())
    await comity_simulation.inject_faults(30)
