"""A steady flow of RQ jobs, and the worker's configuration. `steady_flow.py` describes the files."""

import redis
from rq import Queue
from steady_flow import URL, USES_SENTINEL, send_jobs

if USES_SENTINEL:
    from redis_settings import SENTINEL, connection  # noqa: F401 - the worker reads it

    queue = Queue(connection=connection)
else:
    REDIS_URL = URL
    queue = Queue(connection=redis.Redis.from_url(URL))


def produce(library):
    send_jobs(library, lambda job: queue.enqueue("steady_flow.run_job", library, job, job_id=job))
