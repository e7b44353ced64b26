"""A waiter gets a lock of python-redis-lock once its holder has released it.

No faults are injected, because no release promises that if a holder or another waiter dies.
"""

import random
import time

import redis
import redis_lock


def send_invoices(url):
    store = redis.Redis.from_url(url)
    for order in range(50):
        lock = redis_lock.Lock(store, f"order-{order}")
        began = time.monotonic()
        lock.acquire(timeout=60)
        assert time.monotonic() - began < 60, f"waited for a free lock of order {order}"
        if not store.sismember("invoiced", order):
            time.sleep(random.uniform(0, 0.02))
            store.sadd("invoiced", order)
        lock.release()


async def test_waiter_gets_a_released_lock(comity_simulation):
    cluster = comity_simulation
    for worker in [cluster.start("lock_waiters:send_invoices", cluster.url(n)) for n in (1, 2, 3)]:
        await worker
    assert cluster.execute(1, "SCARD", "invoiced") == 50
