"""Exports trace spans to an OpenTelemetry collector, using OTLP over HTTP.

See https://opentelemetry.io/docs/specs/otlp/. Each node exports its own spans, and the collector joins them.

The OpenTelemetry SDK is not used, because its clocks, randomness and threads would break deterministic
simulation. A node keeps its last 4,096 spans as plain values instead.
"""

import os
import random
from collections.abc import Mapping, Sequence
from typing import Any

from comity.node.runtime.messages.core import Span
from comity.node.runtime.spans import parse_traceparent
from comity.observe.background_tasks import TRACE_EXPORT
from comity.server.host_loop import HostLoop
from comity.server.otlp.collector import Collector, Outcome
from comity.server.otlp.environment import Environment
from comity.server.threads import Worker
from comity.version import __version__

EXPORT_INTERVAL_S = 1.0
FIRST_BACKOFF_S, MAX_BACKOFF_S = 1.0, 30.0
"""The pause after a failure. It doubles with each failure, and up to half of it is left out at random."""
MAX_RETRY_S = 300.0
"""For how long the same spans are sent again."""
INTERNAL, SERVER = 1, 2
"""OTLP span kinds."""
STATUS_ERROR = 2
"""The OTLP status code of a failed span."""
OTEL_ATTRIBUTE_NAMES = {
    "keyspace": "db.namespace",
    "client": "client.address",
    "commands": "db.operation.batch.size",
}
"""OpenTelemetry's standard attribute names for some span fields."""


class Exporter:
    """Periodically exports a node's spans to the collector of `comity-traces-to` or of the environment.

    It holds one batch until the collector has taken it. Meanwhile, new spans wait in the tracer's bounded
    queue.
    """

    def __init__(self, cluster: str, driver: HostLoop) -> None:
        self.driver = driver
        self._context = driver.host.context
        self._environment = Environment(os.environ)
        self._resource = {
            "service.name": "comity",
            "service.namespace": cluster,
            "service.instance.id": str(self._context.node),
            **self._environment.resource,
        }
        self._setting: str | None = None
        self._collector: Collector | None = None
        self._worker: Worker | None = None
        self._batch: list[Span] = []
        self._give_up_s = self._paused_until_s = 0.0
        """The loop's time from which a failure drops the batch, and before which nothing is sent."""
        self._backoff_s = FIRST_BACKOFF_S
        self._last_failure: tuple[bool, bool, bool] | None = None
        """The kind of the last export's failure. Only the first of a series of one kind is logged."""
        self._scheduled = False
        """Whether the next export is scheduled. Without a collector, no timer runs."""

    def start(self) -> None:
        """Export periodically whenever a collector is configured."""
        for name, reason in self._environment.ignored.items():
            self._log_ignored(name, reason)
        self._context.settings.watch(self._configure)

    def _log_ignored(self, name: str, reason: str) -> None:
        self.driver.log_event("tracing option ignored", option=name, reason=reason)

    def _configure(self) -> None:
        setting = self._context.settings.text("comity-traces-to")
        if setting == self._setting:
            return
        self._setting, self._collector = setting, self._environment.collector(setting)
        if setting and self._collector is None:
            self._log_ignored(
                "comity-traces-to", "OTEL_SDK_DISABLED or OTEL_TRACES_EXPORTER turns export off"
            )
        elif self._environment.collector("") not in (None, self._collector):
            self._log_ignored(
                "OTEL_EXPORTER_OTLP_ENDPOINT", "comity-traces-to replaces it and its credentials"
            )
        self._paused_until_s, self._backoff_s, self._last_failure = 0.0, FIRST_BACKOFF_S, None
        self._context.events.failing_tasks.end(TRACE_EXPORT)
        if self._collector is None:
            self._batch = []
        self._context.tracer.set_export(wanted=self._collector is not None)
        self._schedule_export()

    def _schedule_export(self) -> None:
        if self._collector is not None and not self._scheduled:
            self._scheduled = True
            self.driver.loop.call_later(EXPORT_INTERVAL_S, self._export_spans)

    def _export_spans(self) -> None:
        self._scheduled = False
        collector, now_s = self._collector, self.driver.loop.time()
        if self.driver.ended.is_set() or collector is None:
            return
        self._schedule_export()
        if now_s < self._paused_until_s or (self._worker is not None and self._worker.pending_tasks):
            return
        if not self._batch:
            self._batch, self._give_up_s = self._context.tracer.drain(), now_s + MAX_RETRY_S
        if not (spans := self._batch):
            return
        if self._worker is None:
            self._worker = Worker(self.driver.loop, "comity-traces")
        outcomes: list[Outcome] = []

        def sent(error: BaseException | None) -> None:
            # The text of an unexpected error could hold a header.
            self._on_outcome(collector, outcomes[0] if error is None else Outcome(type(error).__name__))

        self._worker.submit(lambda: outcomes.append(collector.export(encode(spans, self._resource))), sent)

    def _on_outcome(self, collector: Collector, outcome: Outcome) -> None:
        now_s, count = self.driver.loop.time(), len(self._batch)
        if not outcome.is_retryable or now_s >= self._give_up_s:
            rejected = count if outcome.rejected_spans is None else min(count, outcome.rejected_spans)
            self._context.tracer.dropped += rejected
            self._batch = []
        if collector is not self._collector:
            return
        if outcome.is_retryable:
            backoff_s = random.uniform(0.5, 1.0) * self._backoff_s
            self._paused_until_s = now_s + max(backoff_s, outcome.retry_after_s)
        self._backoff_s = min(2 * self._backoff_s, MAX_BACKOFF_S) if outcome.is_retryable else FIRST_BACKOFF_S
        works = not outcome.error or (outcome.rejected_spans is not None and outcome.rejected_spans < count)
        failure = (outcome.is_retryable, outcome.rejected_spans is None, works) if outcome.error else None
        if failure not in (None, self._last_failure):
            self.driver.log_event("traces failed to be sent", to=collector.host, error=outcome.error)
        self._last_failure = failure
        if works:
            self._context.events.failing_tasks.end(TRACE_EXPORT)


def encode(spans: Sequence[Span], resource: Mapping[str, str]) -> dict[str, Any]:
    """Return the JSON form of an `ExportTraceServiceRequest`."""
    scope = {
        "scope": {"name": "comity", "version": __version__},
        "spans": [_encode_span(span) for span in spans],
    }
    return {
        "resourceSpans": [{"resource": {"attributes": _encode_attributes(resource)}, "scopeSpans": [scope]}]
    }


def _encode_span(span: Span) -> dict[str, Any]:
    marks = [found[0] for link in span.links if (found := parse_traceparent(link)) is not None]
    fields = {OTEL_ATTRIBUTE_NAMES.get(name, f"comity.{name}"): value for name, value in span.fields.items()}
    if "client" in span.fields:
        fields |= {"db.system.name": "comity", "db.operation.name": span.name}
    if span.failed:
        fields["error.type"] = span.failed
    return {
        "traceId": span.trace,
        "spanId": span.span,
        "parentSpanId": span.parent,
        "name": span.name,
        "kind": SERVER if "client" in span.fields else INTERNAL,
        "startTimeUnixNano": str(span.began_us * 1000),
        "endTimeUnixNano": str((span.began_us + span.took_us) * 1000),
        "attributes": _encode_attributes(fields),
        "links": [{"traceId": mark.trace, "spanId": mark.span} for mark in marks],
        "status": {"code": STATUS_ERROR, "message": span.failed} if span.failed else {},
    }


def _encode_attributes(fields: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [
        {"key": name, "value": {"intValue": str(value)} if isinstance(value, int) else {"stringValue": value}}
        for name, value in fields.items()
    ]
