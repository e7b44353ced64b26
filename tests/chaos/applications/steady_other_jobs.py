"""A steady flow of Dramatiq or Huey jobs, which is used like `steady_celery.py`."""

from functools import partial

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from huey import RedisHuey
from steady_flow import URL, USES_SENTINEL, run_job, send_jobs

if USES_SENTINEL:
    from redis_settings import connection

    dramatiq.set_broker(RedisBroker(client=connection))
    huey = RedisHuey("steady", connection_pool=connection.connection_pool)
else:
    dramatiq.set_broker(RedisBroker(url=URL))
    huey = RedisHuey("steady", url=URL)
SENDERS = {"dramatiq": dramatiq.actor(run_job).send, "huey": huey.task()(run_job)}


def produce(library):
    send_jobs(library, partial(SENDERS[library], library))
