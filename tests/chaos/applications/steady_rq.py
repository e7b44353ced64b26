"""A steady flow of RQ jobs, and the worker's configuration. `steady_flow.py` describes the files."""

import redis
from rq import Queue
from steady_flow import SENTINELS, URL, send_jobs

if SENTINELS:
    SENTINEL = {"INSTANCES": SENTINELS, "MASTER_NAME": "mymaster"}
    queue = Queue(connection=redis.Sentinel(SENTINELS).master_for("mymaster"))
else:
    REDIS_URL = URL
    queue = Queue(connection=redis.Redis.from_url(URL))


def produce(library):
    send_jobs(library, lambda job: queue.enqueue("steady_flow.run_job", library, job))
