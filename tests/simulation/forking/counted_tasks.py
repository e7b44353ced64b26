"""An application of Celery."""

import os

import counted_jobs
from celery import Celery

app = Celery("counted_tasks", broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])
app.conf.broker_transport_options = {"visibility_timeout": 5}
work = app.task(counted_jobs.work, name="work", acks_late=True)


def enqueue(numbers):
    for number in numbers:
        work.delay(number)


def outcome(number, seconds, limit_s):
    result = work.apply_async((number, seconds), time_limit=limit_s)
    return repr(result.get(timeout=60, propagate=False))
