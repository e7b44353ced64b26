"""A steady flow of Celery or RQ jobs. Usage: python -c "import steady_jobs as s; s.produce('rq')"

`steady_flow.py` describes the files and settings.
"""

import redis
from celery import Celery
from rq import Queue
from steady_flow import JOB_S, URL, run_job, send_jobs

app = Celery("steady_jobs", broker=URL, backend=URL)
task = app.task(run_job)
queue = Queue(connection=redis.Redis.from_url(URL))


def send_to_celery(job):
    result = task.delay("celery", job)
    if not JOB_S:
        assert result.get() == job


def send_to_rq(job):
    queue.enqueue("os.system", f"sleep {JOB_S}; echo {job} >> rq.ran")  # Each RQ job imports its module anew.


def produce(library):
    send_jobs(library, {"celery": send_to_celery, "rq": send_to_rq}[library])
