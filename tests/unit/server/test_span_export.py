"""The export of spans to a collector."""

from types import SimpleNamespace
from unittest.mock import Mock

from comity.node.runtime.spans import Tracer
from comity.server import tracing


def test_spans_wait_for_a_slow_collector(monkeypatch):
    driver, worker = Mock(), Mock(pending_tasks=0)
    monkeypatch.setattr(tracing, "Worker", lambda *_: worker)
    driver.ended.is_set.return_value = False
    driver.host.context.settings.watch = lambda configure: configure()
    driver.host.context.tracer = tracer = Tracer(1, SimpleNamespace(now_ns=0, wall_ms=0), b"")
    tracing.Exporter("cluster", driver).start()
    _, on_timer = driver.loop.call_later.call_args.args

    for pending_tasks, submitted, unsent in [(0, 1, 0), (1, 1, 1), (0, 2, 0)]:
        worker.pending_tasks = pending_tasks
        tracer.end(tracer.begin("GET"))
        on_timer()
        assert (worker.submit.call_count, len(tracer.unsent), tracer.dropped) == (submitted, unsent, 0)
