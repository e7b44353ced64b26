"""A scheduled job of RQ runs at most once, however many workers are started with a scheduler."""

import asyncio
import random
import time
from contextlib import suppress
from datetime import timedelta

import redis
import rq

QUEUES = ("high", "default")
MAINTENANCE_S = 120
"""How often a worker tries to take over the scheduler's lock, which lives a minute. The default is 600."""


def sign_up():
    job = rq.get_current_job()
    rq.Queue(job.origin, connection=job.connection).enqueue_in(timedelta(seconds=10), "rq_schedulers.remind")


def remind():
    job = rq.get_current_job()
    job.connection.hincrby("runs", job.id)


def produce(url):
    store = redis.Redis.from_url(url)
    while True:
        with suppress(redis.RedisError):
            queue = rq.Queue(random.choice(QUEUES), connection=store)
            queue.enqueue("rq_schedulers.sign_up")
        time.sleep(random.uniform(0, 4))


def count_runs(url):
    return redis.Redis.from_url(url).hgetall("runs")


async def test_scheduled_job_runs_at_most_once(comity_simulation):
    cluster = comity_simulation
    command = f"rq worker {' '.join(QUEUES)} -c rq_settings --with-scheduler --worker-class rq.SimpleWorker"
    for node in (1, 2):
        cluster.start(
            f"{command} --maintenance-interval {MAINTENANCE_S} --url {cluster.url(node)}", restart=True
        )
    cluster.start("rq_schedulers:produce", cluster.url(3))
    await asyncio.sleep(15)  # A fault may end the scheduler for minutes, so look before the first.
    assert cluster.execute(1, "EXISTS", "runs"), "no job ran"
    await cluster.inject_faults(30)
    await asyncio.sleep(2 * MAINTENANCE_S)  # One period for a takeover, and one for work after it.
    runs = await cluster.start("rq_schedulers:count_runs", cluster.url())
    repeated = [job for job, count in runs.items() if int(count) > 1]
    assert not repeated, f"{len(repeated)} of {len(runs)} jobs ran twice"
