"""Wipes a gateway's disk while producers write through it. No job may be lost, doubled or half added."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from comity.replica import SeededRng
from comity.simulator.errors import ViolationFound
from comity.simulator.harness.operator import Operator
from comity.simulator.harness.request_client import Request, RequestClient
from comity.simulator.queues.plan import GATEWAY
from comity.simulator.settings import Fault
from comity.simulator.simulation import Simulation
from comity.units import MICROSECOND_NS, MILLISECOND_NS

PUSHES = {
    "RPUSH logged #": ("logged",),
    "RPUSH far:proxied #": ("far:proxied",),
    "EVAL return(redis.call('rpush',KEYS[1],ARGV[1])) 1 scripted #": ("scripted",),
    "MULTI; RPUSH both #; RPUSH far:both #; EXEC": ("both", "far:both"),
}
"""A request for each way in which a gateway names its writes, with the lists to which it adds the job."""
COMPANIONS = ("", "crash", "crash-leader", "isolate", "restart")
"""The faults that may strike a voter while the gateway returns."""


class Push(NamedTuple):
    job: str
    keys: tuple[str, ...]
    outcome: str
    reply: Any


class GatewayWipes:
    """Runs the wipes of a case, with one producer for each of `PUSHES`."""

    def __init__(self, simulation: Simulation, operator: Operator) -> None:
        self._cluster, self._nemesis, self._operator = simulation.cluster, simulation.nemesis, operator
        self._stream = SeededRng(simulation.case.seed, "wipes")
        self._pushes: list[Push] = []
        self._sent = 0

    def run(self, wipes: Sequence[Fault]) -> None:
        """Raise `ViolationFound` unless the gateway serves after each wipe, and the lists fit the replies."""
        operator, stream = self._operator, self._stream
        operator.administer([Request(("KEYSPACE", "CREATE", "far"))])
        operator.wait_for_rest()
        for wipe in wipes:
            operator.extend_deadline()
            self._produce(repeats=True)
            operator.wait("producers are writing", wipe.amount * MICROSECOND_NS)
            self._nemesis.inject(wipe)
            operator.wait("the gateway is returning", stream.between(1, 1200) * MILLISECOND_NS)
            if kind := stream.pick(COMPANIONS):
                voter = stream.between(1, GATEWAY - 1)
                self._nemesis.inject(Fault(at_ms=0, kind=kind, nodes=(voter,), duration_ms=600))
                operator.wait("a voter is away", 600 * MILLISECOND_NS)
            operator.wait_for_rest()
        self._produce(repeats=False)
        operator.wait_while(lambda: "a push has no reply" if len(self._pushes) < self._sent else None)
        for push in self._pushes[-len(PUSHES) :]:
            if push.outcome != "ok":
                raise ViolationFound("reply", f"after a wipe, a push has got {push.reply}", GATEWAY)
        self._check_lists()

    def _produce(self, repeats: bool) -> None:
        for text in PUSHES:
            self._push(RequestClient(self._cluster, GATEWAY, lambda *_: None), text, repeats)

    def _push(self, client: RequestClient, text: str, repeats: bool) -> None:
        self._sent += 1
        job = f"job-{self._sent}"

        def on_reply(outcome: str, reply: object) -> None:
            self._pushes.append(Push(job, PUSHES[text], outcome, reply))
            if repeats and outcome == "ok" and client.node_is_listening:
                self._push(client, text, repeats)
            else:
                client.close()

        *first, last = (each.split() for each in text.replace("#", job).split(";"))
        client.send([*map(Request, first), Request(last, on_reply)])

    def _check_lists(self) -> None:
        lists: dict[str, list[str]] = {}

        def store(key: str, _: str, reply: Any) -> None:
            lists[key] = reply

        keys = [key for each in PUSHES.values() for key in each]
        self._operator.administer([Request(("LRANGE", key, 0, -1), partial(store, key)) for key in keys])
        for push in self._pushes:
            places = [at for key in push.keys for at, job in enumerate(lists[key], 1) if job == push.job]
            if push.outcome == "ok":  # RPUSH returns the job's place.
                fits = places == (push.reply if len(push.keys) > 1 else [push.reply])
            else:
                is_whole = all(lists[key].count(push.job) == 1 for key in push.keys)
                fits = not places or (push.outcome == "info" and is_whole)
            if not fits:
                raise ViolationFound("data", f"{push} is at the places {places}", GATEWAY)
