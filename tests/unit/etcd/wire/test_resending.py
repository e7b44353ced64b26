"""No status, reset or GOAWAY makes etcd's Go client resend a write that may have run."""

import ast
import asyncio
from collections import Counter
from functools import partial
from pathlib import Path
from random import Random

import pytest
import redis
from aetcd.rpc import rpc_pb2 as pb
from tests.unit.etcd.wire.go_client import (
    BROKEN,
    CONTEXT_ERRORS,
    REPEATABLE,
    RESENDING_TEXTS,
    Attempt,
    GoConnection,
    is_resent,
)
from tests.unit.etcd.wire.memory_port import MemoryPort, in_loop, turns

from comity import etcd
from comity.client.errors import DEFINITE_FAILURES
from comity.etcd import errors, lanes
from comity.etcd.lanes import Lane, Outcome
from comity.etcd.wire import frames
from comity.etcd.wire.calls import Code
from comity.formats import phrases

WRITES = [f"/etcdserverpb.KV/{name}" for name in ("Put", "DeleteRange", "Txn", "Compact")]
WRITES += [f"/etcdserverpb.Lease/{name}" for name in ("LeaseGrant", "LeaseRevoke")]
REFUSALS = [f"{code} refused" for code in (*sorted(DEFINITE_FAILURES), "NOPERM", "REVBUSY", "REVLOADING")]
REPLIES_AFTER_A_WRITE = [
    b"",
    pb.PutResponse(prev_kv={"value": bytes(70_000)}),  # This exceeds the client's window.
    redis.ResponseError("INDETERMINATE the leader has changed"),
    redis.ResponseError(f"ERR {phrases.REPLY_DROPPED}"),
    redis.ResponseError("ERR something new"),
]
LIMITS = {"streams": 4, "stall_s": 3, "connection_reply_bytes": 1000, "port_reply_bytes": 150_000}


class Scene:
    """A port whose handlers write through a lane, a cluster that answers at random, and a Go client."""

    def __init__(self, seed):
        self.rng, self.port = Random(seed), MemoryPort(**LIMITS)
        self.lane, self.pipelines = Lane(self._send_pipeline, 3, 2), []
        self.port.service.unary = {path.rpartition("/")[2]: self._handle for path in WRITES}
        self.connections = [GoConnection(self.port)]
        self.call_count, self.has_run, self.ends = 0, set(), Counter()
        self.resent = []
        """The attempts that the client has followed with another, although the server had a choice."""

    def _handle(self, request, caller):
        if self.rng.random() < 0.05:
            raise self.rng.choice((errors.invalid_token, errors.no_login, errors.permission_denied))()
        return self.lane.submit((request.SerializeToString(),))

    async def _send_pipeline(self, commands):
        self.pipelines.append((commands, outcome := asyncio.Future()))
        return await outcome

    def _send(self, path, request, timeout):
        if self.connections[-1].is_draining:
            self.connections.append(GoConnection(self.port))
        self.connections[-1].send(Attempt(path, request, timeout), is_whole=self.rng.random() < 0.9)

    def call(self):
        self.call_count += 1
        self._send(self.rng.choice(WRITES), self._new_request(), self.rng.choice((None, "0n", "2S", "1H")))

    def _new_request(self):
        """Return a field that no request knows, and that each of them therefore keeps."""
        return b"\x7d" + self.call_count.to_bytes(4)

    def read(self):
        for connection in list(self.connections):
            connection.complete_requests()
            for attempt in connection.read():
                self._on_end(attempt)

    def _on_end(self, attempt):
        end = attempt.end
        assert end.code not in CONTEXT_ERRORS, attempt
        self.ends[end.cause, end.code] += 1
        if not is_resent(attempt.name, end):
            return
        if end is BROKEN:  # No server can prevent this, and the client does it only for leases.
            assert attempt.name in REPEATABLE
        else:
            self.resent.append(attempt)
        self.call_count += 1
        self._send(attempt.path, self._new_request(), attempt.timeout)

    def answer(self):
        """Answer a part of the oldest pipeline, and fail the rest."""
        if not self.pipelines:
            return
        (commands, outcome), rng, replies = self.pipelines.pop(0), self.rng, []
        for (request,) in commands[: rng.choice((0, 1, 3, 3, 3))]:
            if rng.random() < 0.25:
                replies.append(redis.ResponseError(rng.choice(REFUSALS)))
            else:
                self.has_run.add(request)
                replies.append(rng.choice(REPLIES_AFTER_A_WRITE))
        failure = None
        if rest := commands[len(replies) :]:
            failure = rng.choice((errors.timed_out, partial(errors.translate, redis.ConnectionError())))
            if failure is errors.timed_out:
                self.has_run.update(request for (request,) in rest)
        if not outcome.done():
            outcome.set_result(Outcome(replies, failure))

    def wait(self):
        for _ in range(self.rng.choice((1, 5))):
            self.port.tick()

    def stop(self):
        for connection in list(self.port.connections):
            connection.shut_down()

    def break_the_protocol(self):
        self.connections[-1].wire.feed(frames.frame(frames.PING, 0, 0))

    async def run(self):
        steps = {self.call: 10, self.answer: 6, self.read: 3, self.wait: 2}
        steps |= {self.stop: 0.3, self.break_the_protocol: 0.2}
        for step in self.rng.choices(list(steps), list(steps.values()), k=120):
            step()
            await turns(self.rng.choice((0, 6)))
        await self.lane.close()
        self.has_run.update(request for commands, _ in self.pipelines for (request,) in commands)
        await turns()
        self.read()
        for connection in list(self.port.connections):
            connection.abort()
        await self.lane.close()


@pytest.mark.parametrize("first_seed", [0, 20])
@in_loop
async def test_client_never_resends_a_write_that_may_have_run(first_seed, monkeypatch):
    monkeypatch.setattr(lanes, "MAX_QUEUED_CALLS", 3)
    ends = Counter()
    for seed in range(first_seed, first_seed + 20):
        await (scene := Scene(seed)).run()
        assert [each for each in scene.resent if each.request in scene.has_run] == [], seed
        ends += scene.ends
    statuses = (Code.OK, Code.UNKNOWN, Code.RESOURCE_EXHAUSTED, Code.UNAVAILABLE, Code.UNAUTHENTICATED)
    resets = {("reset", Code.INTERNAL), ("reset", Code.UNAVAILABLE), ("GOAWAY", Code.UNAVAILABLE), BROKEN[:2]}
    assert {("status", code) for code in statuses} | resets <= ends.keys()


def files_that_have(is_wanted):
    root = Path(etcd.__file__).parent
    trees = {path: ast.parse(path.read_text()) for path in root.rglob("*.py")}
    return {path.name for path, tree in trees.items() if any(map(is_wanted, ast.walk(tree)))}


def test_only_known_places_can_make_the_client_resend_every_call():
    """A new place may send such a status only for a call that was not executed."""

    def uses(*names):
        return files_that_have(lambda node: isinstance(node, ast.Attribute) and node.attr in names)

    def passes(code):
        return files_that_have(
            lambda node: isinstance(node, ast.Call) and code in map(ast.unparse, node.args)
        )

    texts = [each.removeprefix("etcdserver: ") for each in RESENDING_TEXTS]
    assert files_that_have(lambda node: isinstance(node, ast.Constant) and node.value in texts) == {
        "errors.py"
    }
    assert uses("invalid_token", "no_login") == {"access.py"}
    assert (uses("REFUSED_STREAM"), uses("CANCEL")) == ({"http2.py"}, set())
    assert passes("Code.DEADLINE_EXCEEDED") == {"json_call.py"}
    assert passes("Code.CANCELLED") == {"running.py"}  # For the metrics; it is never sent.
