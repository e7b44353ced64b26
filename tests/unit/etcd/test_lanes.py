"""A lane batches its calls, bounds its queue, and tells unsent calls from those that may have run."""

import asyncio

import pytest
import redis

from comity.etcd import errors, lanes
from comity.etcd.lanes import Lane, Outcome


class Cluster:
    """Records each pipeline, and answers when the test says so."""

    def __init__(self, batch_calls=3, max_pipelines=1):
        self.pipelines, self.lane = [], Lane(self.send, batch_calls, max_pipelines)

    async def send(self, commands):
        self.pipelines.append(([words[0] for words in commands], outcome := asyncio.Future()))
        return await outcome

    async def submit(self, *numbers, **options):
        calls = [self.lane.submit((number,), **options) for number in numbers]
        await asyncio.sleep(0)
        return calls

    async def answer(self, at, *outcome):
        self.pipelines[at][1].set_result(Outcome(*outcome))
        await asyncio.sleep(0)

    @property
    def sent(self):
        return [commands for commands, _ in self.pipelines]


def results(calls):
    return [str(each.exception() or each.result()).removeprefix("etcdserver: ") for each in calls]


def test_calls_wait_for_the_pipeline_under_way_unless_they_fill_a_batch():
    async def run():
        cluster = Cluster(max_pipelines=2)
        await cluster.submit(1, 2)
        await cluster.submit(3, 4)
        assert cluster.sent == [[1, 2]]
        calls = await cluster.submit(5, 6, 7, 8)
        assert cluster.sent == [[1, 2], [3, 4, 5]]
        calls[2].cancel()
        await cluster.answer(0, [0, 0])
        assert cluster.sent[2:] == [[6, 8]]
        await cluster.lane.close()

    asyncio.run(run())


def test_failed_pipeline_keeps_its_replies_and_fails_the_queue_as_not_executed():
    async def run():
        cluster = Cluster()
        calls = await cluster.submit(1, 2, 3, 4, 5)
        await cluster.answer(0, ["done", redis.ResponseError("REVNOLEASE no such lease")], errors.timed_out)
        assert results(calls) == [
            "done",
            "requested lease not found",
            "request timed out",
            *["no leader"] * 2,
        ]
        await cluster.submit(6)
        assert cluster.sent == [[1, 2, 3], [6]]
        await cluster.lane.close()

    asyncio.run(run())


@pytest.mark.parametrize(("limit", "value"), [("MAX_QUEUED_CALLS", 2), ("MAX_QUEUED_BYTES", 25)])
def test_full_queue_refuses_calls_until_it_has_room(monkeypatch, limit, value):
    monkeypatch.setattr(lanes, limit, value)

    async def run():
        cluster = Cluster()
        calls = await cluster.submit(1, 2, 3, size_bytes=10)
        await cluster.answer(0, ["a", "b"])
        calls += await cluster.submit(4, size_bytes=10)
        await cluster.answer(1, ["c"])
        assert results(calls) == ["a", "b", "too many requests", "c"]

    asyncio.run(run())


@pytest.mark.parametrize(
    ("reply", "code", "text"),
    [
        ("INDETERMINATE the leader was lost", 14, "request timed out"),
        ("CLUSTERDOWN nothing was done", 14, "no leader"),
        ("REVLOADING the map is an unfinished copy", 14, "unfinished copy"),
        ("OOM command not allowed", 8, "database space exceeded"),
        ("ERR internal error", 2, "comity: ERR internal error"),
    ],
)
def test_error_reply_says_whether_the_call_may_have_run(reply, code, text):
    error = errors.translate(redis.ResponseError(reply))
    assert (error.code, text in error.message) == (code, True)
