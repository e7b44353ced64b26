"""redis-py, given only an address, has no write applied twice while its own node stays up.

By default it sends a command again after 5 s without a reply, so the node has to answer earlier.
"""

import asyncio
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from threading import Event

import pytest
import redis
import redis.asyncio
from tests.support.real_nodes import running_cluster
from tests.support.waiting import until

pytestmark = pytest.mark.slow

OUTAGE_S, PAUSE_S = 8, 0.05
KINDS = ("command", "transaction", "script")
NOT_EXECUTED = (redis.exceptions.ClusterDownError, redis.exceptions.TryAgainError)
_keys = (f"written:{number}" for number in count())


class Writer:
    """Appends distinct numbers to a list of its own, and records the reply to each."""

    def __init__(self, port, kind):
        self.port, self.kind, self.key = port, kind, next(_keys)
        self.acknowledged, self.unknown = [], []

    def _send(self, client, number):
        if self.kind == "transaction":
            return client.pipeline().rpush(self.key, number).execute()
        if self.kind == "script":
            return client.eval("return redis.call('RPUSH', KEYS[1], ARGV[1])", 1, self.key, number)
        return client.rpush(self.key, number)

    @contextmanager
    def _recording(self, number):
        try:
            yield
        except redis.ResponseError as error:
            if "INDETERMINATE" in str(error):
                self.unknown.append(number)
            elif not isinstance(error, NOT_EXECUTED):
                raise
        else:
            self.acknowledged.append(number)

    def run(self, stop):
        with redis.Redis("127.0.0.1", self.port) as client:
            for number in count():
                with self._recording(number):
                    self._send(client, number)
                if stop.wait(PAUSE_S):
                    return

    async def run_async(self, stop):
        async with redis.asyncio.Redis(host="127.0.0.1", port=self.port) as client:
            for number in count():
                with self._recording(number):
                    await self._send(client, number)
                if stop.is_set():
                    return
                await asyncio.sleep(PAUSE_S)

    def check(self):
        with redis.Redis("127.0.0.1", self.port) as client:
            applied = Counter(map(int, client.lrange(self.key, 0, -1)))
        assert [number for number, times in applied.items() if times > 1] == [], self.kind
        assert {*self.acknowledged} <= applied.keys() <= {*self.acknowledged, *self.unknown}, self.kind


@contextmanager
def writing_at(node):
    """Write with and without asyncio from before the block until writes succeed after it, and check them."""
    plain, with_asyncio = ([Writer(node.port, kind) for kind in KINDS] for _ in range(2))
    writers, stop = plain + with_asyncio, Event()

    def wait_for_writes():
        before = {each: len(each.acknowledged) for each in writers}

        def have_written():
            for task in tasks:
                if task.done():
                    task.result()
            return all(len(each.acknowledged) > before[each] + 1 for each in writers)

        until("every client writes", have_written, 60)

    with ThreadPoolExecutor(len(writers)) as threads:
        tasks = [threads.submit(each.run, stop) for each in plain]
        tasks += [threads.submit(asyncio.run, each.run_async(stop)) for each in with_asyncio]
        try:
            wait_for_writes()
            yield writers
            wait_for_writes()
        finally:
            stop.set()
    for task in tasks:
        task.result()
    for writer in writers:
        writer.check()


def kill_leader(nodes):
    leader = nodes.leader()
    with writing_at(nodes.follower()):
        leader.kill()
    leader.start().ready()


def hang_leader(nodes):
    leader = nodes.leader()
    with writing_at(nodes.follower()):
        leader.process.pause()
    leader.process.resume()


def leave_alone(nodes, survivor):
    others = [node.process for node in nodes.all if node is not survivor]
    with writing_at(survivor) as writers:
        for process in others:
            process.pause()
        time.sleep(OUTAGE_S)
        for process in others:
            process.resume()
    return writers


def leave_leader_alone(nodes):
    writers = leave_alone(nodes, nodes.leader())
    assert any(writer.unknown for writer in writers), "no write was in the log when the majority was lost"


def leave_follower_alone(nodes):
    leave_alone(nodes, nodes.follower())


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    assert redis.VERSION[0] >= 8, "earlier versions have no timeout by default"
    with running_cluster(tmp_path_factory.mktemp("nodes"), 3) as nodes:
        yield nodes


@pytest.mark.parametrize("fault", [hang_leader, leave_leader_alone, kill_leader])
def test_default_client_has_no_write_applied_twice(nodes, fault):
    nodes.settle()
    fault(nodes)


@pytest.mark.soak
def test_default_client_has_no_write_applied_twice_through_repeated_faults(nodes):
    for fault in [kill_leader, hang_leader, leave_leader_alone, leave_follower_alone] * 3:
        nodes.settle()
        fault(nodes)
