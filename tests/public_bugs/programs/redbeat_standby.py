"""Of two schedulers of RedBeat, only the holder of the lock sends tasks."""

import asyncio
import json
from collections import Counter
from itertools import groupby

import old_python  # noqa: F401
from celery import Celery

app = Celery(broker="redis://node1:6379")
app.conf.beat_max_loop_interval = 5
app.conf.redbeat_lock_timeout = 25
app.conf.beat_schedule = {"report": {"task": "report", "schedule": 2}}


async def test_one_scheduler_sends_at_a_time(comity_simulation):
    cluster, command = comity_simulation, "celery -A redbeat_standby beat -S redbeat.RedBeatScheduler"
    for _ in range(2):
        cluster.start(command, restart=True)
    await cluster.inject_faults(75)  # Three times the life of the lock.
    await asyncio.sleep(50)  # The lock of a dead holder expires, and its successor runs for as long again.
    senders = [json.loads(it)["headers"]["origin"] for it in cluster.execute(1, "LRANGE", "celery", 0, -1)]
    assert senders, "no task was sent"
    turns = Counter(sender for sender, _ in groupby(senders))
    # A scheduler that was paused may send one late task, before it finds that its lock is gone.
    assert max(turns.values()) <= 2, f"schedulers took turns: {turns}"
