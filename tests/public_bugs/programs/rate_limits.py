"""A client of `limits` has its whole allowance again once its window has passed."""

import asyncio
import random
import time
from contextlib import suppress

import redis
from limits import parse
from limits.errors import ConfigurationError
from limits.storage import storage_from_string
from limits.strategies import FixedWindowRateLimiter

LIMIT = parse("5/second")
CLIENTS = [f"client-{n}" for n in range(10)]


def connect(url):
    while True:
        with suppress(redis.RedisError, ConfigurationError):
            return storage_from_string(url)
        time.sleep(1)


def serve(url, closing):
    storage = connect(url)  # The limiter keeps only a weak reference.
    limiter = FixedWindowRateLimiter(storage)
    while not closing.is_set():
        with suppress(redis.RedisError):
            limiter.hit(LIMIT, random.choice(CLIENTS))
        time.sleep(random.uniform(0, 0.2))


def find_charged(url):
    storage = connect(url)
    limiter = FixedWindowRateLimiter(storage)
    return [each for each in CLIENTS if limiter.get_window_stats(LIMIT, each)[1] < LIMIT.amount]


async def test_allowance_returns_after_the_window(comity_simulation):
    cluster, closing = comity_simulation, asyncio.Event()
    for node in (1, 2):
        cluster.start("rate_limits:serve", cluster.url(node), closing)
    await cluster.inject_faults(30)
    closing.set()
    await asyncio.sleep(10)
    charged = await cluster.start("rate_limits:find_charged", cluster.url())
    assert not charged, f"the hits of {charged} never expire"
