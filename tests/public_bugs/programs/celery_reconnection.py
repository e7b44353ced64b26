"""A worker of Celery takes tasks again once its broker is back."""

import asyncio
import socket
import time
from contextlib import suppress

import redis
from celery import Celery
from kombu.exceptions import OperationalError

URL = "redis://node1:6379"
app = Celery(broker=URL)
app.conf.broker_transport_options = {  # Without these, no release notices that the broker has lost power.
    "socket_timeout": 10,
    "socket_keepalive": True,
    "socket_keepalive_options": {socket.TCP_KEEPIDLE: 10, socket.TCP_KEEPINTVL: 5, socket.TCP_KEEPCNT: 3},
}


@app.task(name="mark")
def mark(key):
    redis.Redis.from_url(URL, socket_timeout=10).set(key, 1)


def produce():
    while True:
        with suppress(OperationalError, redis.RedisError):
            mark.delay("during")
        time.sleep(2)


def send_last():
    mark.delay("afterwards")


async def test_worker_takes_tasks_after_faults(comity_simulation):
    cluster, command = comity_simulation, "celery -A celery_reconnection worker --pool=solo"
    cluster.start(command, restart=True)
    producer = cluster.start("celery_reconnection:produce")
    await cluster.inject_faults(30)
    producer.terminate()
    await asyncio.sleep(30)
    await cluster.start("celery_reconnection:send_last")
    await asyncio.sleep(30)
    waiting = cluster.execute(1, "LLEN", "celery")
    assert cluster.execute(1, "GET", "afterwards"), f"the worker has stopped consuming, with {waiting} queued"
