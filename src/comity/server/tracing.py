"""Exports trace spans to an OpenTelemetry collector, using OTLP over HTTP with JSON.

See https://opentelemetry.io/docs/specs/otlp/. Each node exports its own spans, and the collector joins them.

The OpenTelemetry SDK is not used, because its clocks, randomness and threads would break deterministic
simulation. A node keeps its last 4,096 spans as plain values instead.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from http.client import HTTPException
from typing import Any
from urllib.parse import urlsplit

from comity.node.runtime.messages import Span
from comity.node.runtime.spans import parse_traceparent
from comity.observe.log import error_text
from comity.server.host_loop import HostLoop
from comity.server.http_client import post_json
from comity.server.threads import Worker
from comity.version import __version__

EXPORT_INTERVAL_S = 1.0
TIMEOUT_S = 5.0
OTLP_TRACES_PATH = "/v1/traces"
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
    """Periodically exports a node's spans to the collector in the setting `comity-traces-to`, if any."""

    def __init__(self, cluster: str, driver: HostLoop) -> None:
        self.cluster = cluster
        self.driver = driver
        self._collector_url = ""
        self._worker: Worker | None = None
        self._failing = False
        """Whether the last export failed. Only the first of consecutive failures is logged."""
        self._scheduled = False
        """Whether the next export is scheduled. Without a collector, no timer runs."""

    def start(self) -> None:
        """Export periodically whenever a collector is configured."""
        self.driver.host.context.settings.watch(self._configure)

    def _configure(self) -> None:
        self._collector_url = self.driver.host.context.settings.text("comity-traces-to")
        self.driver.host.context.tracer.set_export(wanted=bool(self._collector_url))
        self._schedule_export()

    def _schedule_export(self) -> None:
        if self._collector_url and not self._scheduled:
            self._scheduled = True
            self.driver.loop.call_later(EXPORT_INTERVAL_S, self._export_spans)

    def _export_spans(self) -> None:
        self._scheduled = False
        if self.driver.ended.is_set():
            return
        self._schedule_export()
        if self._worker is not None and self._worker.pending_tasks:
            return  # The collector is slow, so the spans stay in the tracer's bounded queue.
        spans = self.driver.host.context.tracer.drain()
        if not spans:
            return
        if self._worker is None:
            self._worker = Worker(self.driver.loop, "comity-traces")
        address, node = self._collector_url, str(self.driver.host.context.node)

        def sent(error: BaseException | None) -> None:
            if error is not None:
                self.driver.host.context.tracer.dropped += len(spans)
                if not self._failing:
                    host = urlsplit(address).hostname
                    self.driver.log_event("traces failed to be sent", to=host, error=error_text(error))
            self._failing = error is not None

        self._worker.submit(lambda: post(address, encode(spans, self.cluster, node)), sent)


def post(address: str, data: bytes) -> None:
    """Send an encoded request to a collector. Raises `OSError`."""
    parts = urlsplit(address)
    url = parts._replace(
        path=parts.path.rstrip("/").removesuffix(OTLP_TRACES_PATH) + OTLP_TRACES_PATH
    ).geturl()
    try:
        post_json(url, data, TIMEOUT_S)
    except HTTPException as error:
        raise OSError(f"{error!r}") from error


def encode(spans: Sequence[Span], cluster: str, node: str) -> bytes:
    """Encode spans as an `ExportTraceServiceRequest`."""
    resource = {"service.name": "comity", "service.namespace": cluster, "service.instance.id": node}
    scope = {
        "scope": {"name": "comity", "version": __version__},
        "spans": [_encode_span(span) for span in spans],
    }
    return json.dumps(
        {"resourceSpans": [{"resource": {"attributes": _encode_attributes(resource)}, "scopeSpans": [scope]}]}
    ).encode()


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


def _encode_attributes(fields: dict[str, Any]) -> list[dict[str, Any]]:
    return [
        {"key": name, "value": {"intValue": str(value)} if isinstance(value, int) else {"stringValue": value}}
        for name, value in fields.items()
    ]
