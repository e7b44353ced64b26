"""A steady flow of Celery or RQ jobs. Usage: python -c "import steady_jobs as s; s.produce('rq')"

The numbers of the jobs go to the files LIBRARY.sent and LIBRARY.ran. A file named `stop` ends the producer.
"""

import os
import time
from pathlib import Path

import redis
from celery import Celery
from rq import Queue

URL = os.environ["REDIS_URL"]
MAX_BACKLOG = 1


def count(name):
    return len(Path(name).read_text().split())


def record(name, number):
    with Path(name).open("a") as file:
        file.write(f"{number}\n")
    return number


app = Celery("steady_jobs", broker=URL, backend=URL)
task = app.task(record)


def produce(library):
    queue = Queue(connection=redis.Redis.from_url(URL))
    number = count(f"{library}.sent")
    while not Path("stop").exists():
        if library == "celery":
            assert task.delay("celery.ran", number).get() == number
        else:
            queue.enqueue("os.system", f"echo {number} >> rq.ran")  # Each RQ job imports its module anew.
        number = record(f"{library}.sent", number) + 1
        time.sleep(0.3)
        while number - count(f"{library}.ran") > MAX_BACKLOG:
            time.sleep(0.1)
