"""Several simulated backends, and their dumps."""

from collections.abc import Callable, Mapping
from copy import copy

from comity.node.runtime.turn import EngineCall
from comity.simulator.runtime.event_loop import EventLoop
from comity.simulator.runtime.external_backend import BackendLink, SimulatedEngine

FAULT_MODES = ("unanswered", "unanswered", "unanswered", "lost", "late", "refused")
"""Half of all errors follow a call that has succeeded."""


class RoutingLink(BackendLink):
    """A cluster's link to the backends by their URLs. No call reaches one that was restored after it left."""

    def __init__(self, world: EventLoop, seed: int, backends: Mapping[str, SimulatedEngine]) -> None:
        super().__init__(world, seed)
        self._backends = backends
        self.disturb(list(FAULT_MODES), self.stream.pick((0.02, 0.05, 0.1)))

    def send(self, call: EngineCall, deliver: Callable[..., None], *, faulty: bool, mode: str = "") -> None:
        engine = self._backends[call.url]
        super().send(call._replace(call=lambda _: call.call(engine)), deliver, faulty=faulty, mode=mode)


def dump(engine: SimulatedEngine) -> SimulatedEngine:
    """Return an independent backend with the same contents."""
    other = copy(engine)
    other.fences, other.rows = dict(engine.fences), {name: dict(rows) for name, rows in engine.rows.items()}
    return other
