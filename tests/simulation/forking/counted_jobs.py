"""A job for RQ."""

import os
import time

import redis


def work(number, seconds=0.5):
    store = redis.Redis.from_url(os.environ["REDIS_URL"])
    store.rpush("begun", f"{number} {os.getpid()}")
    time.sleep(seconds)
    store.sadd("done", number)
    return number


def enqueue(numbers, seconds=0.5, timeout_s=60):
    import rq

    queue = rq.Queue(connection=redis.Redis.from_url(os.environ["REDIS_URL"]))
    for number in numbers:
        queue.enqueue(work, number, seconds, job_timeout=timeout_s)
