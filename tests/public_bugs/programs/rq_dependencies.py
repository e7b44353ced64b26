"""RQ queues a job once its dependency has finished, even if that happens during `enqueue`.

1.11.0 fixes two races. In 1.10.1 a WATCH of the wrong keys leaves the job deferred (pull request 1605).
Once that is fixed, a WATCH can fail, and then the job is dropped (1615). No release has only the second,
which this test finds on 1.10.1 with the first fix applied.
"""

import random
import time
from contextlib import suppress

import redis
import rq


def work():
    time.sleep(random.uniform(0, 0.05))


def produce(url, accepted):
    queue = rq.Queue(connection=redis.Redis.from_url(url))
    while True:
        with suppress(redis.RedisError):
            first = queue.enqueue("rq_dependencies.work")
            accepted.append((first.id, queue.enqueue("rq_dependencies.work", depends_on=first).id))
        time.sleep(random.uniform(0, 0.5))


async def test_job_is_queued_after_its_dependency(comity_simulation):
    cluster, accepted = comity_simulation, []
    command = f"rq worker -c rq_settings --url {cluster.url(2)} --worker-class rq.SimpleWorker"
    cluster.start(command, restart=True)
    cluster.start("rq_dependencies:produce", cluster.url(), accepted)
    await cluster.inject_faults(30)
    assert accepted, "no job was accepted"
    for pair in accepted:
        first, second = (cluster.execute(1, "HGET", f"rq:job:{job}", "status") for job in pair)
        assert first != b"finished" or second not in (None, b"deferred"), f"a job will never run: {second}"
