"""The export of spans follows OTLP on retries, partial success and environment variables."""

import base64
import gzip
import json
import os
import ssl
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tests.support.notifications import serving

from comity.node.runtime.dynamic_config import DynamicConfig
from comity.node.runtime.event_log import EventRecorder
from comity.node.runtime.spans import MAX_FINISHED_SPANS, Tracer
from comity.server import certificates, tracing
from comity.server.otlp.collector import Collector, Outcome
from comity.server.otlp.environment import Environment
from comity.units import SECOND_NS

OPTION = "OTEL_EXPORTER_OTLP_"
SECRET = "hunter2"


class Receiver(BaseHTTPRequestHandler):
    """Records each request, and sends the next of `replies`: (status, headers, body), or None to hang up."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append(SimpleNamespace(path=self.path, headers=self.headers, body=body))
        if reply := self.server.replies.pop(0) if self.server.replies else (200, {}, b"{}"):
            self.send_response(reply[0])
            for name, value in reply[1].items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(reply[2])

    def log_message(self, *args):
        pass


@pytest.fixture
def server():
    server = HTTPServer(("127.0.0.1", 0), Receiver)
    server.requests, server.replies, server.url = [], [], f"http://127.0.0.1:{server.server_port}"
    with serving(server):
        yield server


class Node:
    """An exporter on a virtual clock, whose worker finishes each task at once."""

    def __init__(self, monkeypatch, setting="", **variables):
        for name, value in variables.items():
            monkeypatch.setenv(name if name.startswith("OTEL_") else OPTION + name, value)
        self.now_s, self.timers, self.log, self.sent_s = 0, [], [], []
        self.worker = SimpleNamespace(pending_tasks=0, submit=self._submit)
        monkeypatch.setattr(tracing, "Worker", lambda *_: self.worker)
        self.tracer = Tracer(1, SimpleNamespace(now_ns=0, wall_ms=1000), b"")
        self.settings = DynamicConfig()
        self.settings.update({"comity-traces-to": setting})
        clocks = SimpleNamespace(now_ns=0, wall_ms=1000)
        self.events = EventRecorder(1, clocks, lambda event, **fields: self.log.append(fields))
        driver = Mock(log_event=self.events.record)
        driver.ended.is_set.return_value = False
        driver.loop = SimpleNamespace(time=lambda: self.now_s, call_later=lambda _, f: self.timers.append(f))
        driver.host.context = SimpleNamespace(
            node=1, tracer=self.tracer, settings=self.settings, events=self.events
        )
        tracing.Exporter("shop", driver).start()

    def _submit(self, work, done):
        self.sent_s.append(self.now_s)
        work()
        done(None)

    def run(self, seconds=1, spans=1):
        for _ in range(spans):
            self.tracer.end(self.tracer.begin("GET"))
        for _ in range(seconds):
            self.now_s += 1
            if self.timers:
                self.timers.pop()()


@pytest.mark.parametrize("is_turned_off", [False, True])
def test_failing_export_is_reported_until_it_works_or_is_turned_off(server, monkeypatch, is_turned_off):
    server.replies = [(401, {}, b"")]
    node = Node(monkeypatch, server.url)
    node.run()
    assert "401" in node.events.failing_tasks.report(60 * SECOND_NS)["trace-export"]
    if is_turned_off:
        node.settings.update({"comity-traces-to": ""})
    node.run()
    assert not node.events.failing_tasks.report(60 * SECOND_NS)


@pytest.mark.parametrize("rejected", [[0], [1], [2], [0, 2], [2, 1]])
def test_export_is_failing_only_if_the_collector_takes_no_span(server, monkeypatch, rejected):
    outcomes = iter(Outcome("attribute too long", rejected_spans=count) for count in rejected)
    monkeypatch.setattr(Collector, "export", lambda *_: next(outcomes))
    node = Node(monkeypatch, server.url)
    for _ in rejected:
        node.run(spans=2)
    assert bool(node.events.failing_tasks.report(60 * SECOND_NS)) == (rejected[-1] == 2)


def test_spans_wait_for_a_slow_collector(server, monkeypatch):
    node = Node(monkeypatch, server.url)
    for node.worker.pending_tasks, sent, unsent in [(0, 1, 0), (1, 1, 1), (0, 2, 0)]:
        node.run()
        assert (len(server.requests), len(node.tracer.unsent), node.tracer.dropped) == (sent, unsent, 0)


@pytest.mark.parametrize("status", [429, 502, 503, 504, None, 400, 401, 413, 500])
def test_only_retryable_failures_are_repeated(server, monkeypatch, status):
    server.replies = [status and (status, {}, b"")]
    node = Node(monkeypatch, server.url)
    node.run(5)
    is_retryable = status in (429, 502, 503, 504, None)
    assert [each.body for each in server.requests] == [server.requests[0].body] * (1 + is_retryable)
    assert (node.tracer.dropped, len(node.log)) == (not is_retryable, 1)


@pytest.mark.parametrize(("value", "least_s", "most_s"), [("7", 7, 7), ("date", 500, 600), ("soon", 1, 1)])
def test_nothing_is_sent_before_retry_after(server, monkeypatch, value, least_s, most_s):
    date = format_datetime(datetime.now(UTC) + timedelta(seconds=600), usegmt=True)
    server.replies = [(429, {"Retry-After": date if value == "date" else value}, b"")]
    node = Node(monkeypatch, server.url)
    node.run()
    node.run(700)
    assert least_s <= node.sent_s[1] - node.sent_s[0] <= most_s
    assert (len(server.requests), node.tracer.dropped) == (3, 0)


def test_long_outage_backs_off_and_keeps_a_bounded_number_of_spans(monkeypatch):
    monkeypatch.setattr(Collector, "export", lambda *_: Outcome("down", is_retryable=True))
    monkeypatch.setattr(tracing, "encode", lambda *_: {})
    node = Node(monkeypatch, "http://127.0.0.1:1")
    node.run()
    node.run(290, spans=MAX_FINISHED_SPANS + 5)
    pauses = [later - earlier for earlier, later in pairwise(node.sent_s)]
    assert all(min(2**n, 30) / 2 <= pause <= min(2**n, 30) for n, pause in enumerate(pauses))
    assert len(set(pauses[5:])) > 1
    assert (len(node.tracer.unsent), node.tracer.dropped) == (MAX_FINISHED_SPANS, 5)
    node.run(45, spans=0)
    assert (node.tracer.dropped, len(node.log)) == (6, 1)


@pytest.mark.parametrize(
    ("content_type", "body", "dropped"),
    [
        ("application/json", b'{"partialSuccess":{"rejectedSpans":"2","errorMessage":"bad hunter2"}}', 2),
        ("application/x-protobuf", b"\x0a\x0f\x08\x02\x12\x0bbad hunter2", 2),
        ("application/json", b'{"partialSuccess":{"errorMessage":"bad hunter2"}}', 0),
        ("application/json", b'{"partialSuccess":{}}', None),
        ("application/json", b"[", None),
        ("application/x-protobuf", b"\x0a\xff", None),
    ],
)
def test_partial_success_is_counted_and_not_repeated(server, monkeypatch, content_type, body, dropped):
    server.replies = [(200, {"Content-Type": content_type}, body)]
    node = Node(monkeypatch, ENDPOINT=server.url, HEADERS=f"authorization=Bearer%20{SECRET}")
    node.run(5, spans=3)
    assert (len(server.requests), node.tracer.dropped) == (1, dropped or 0)
    assert [each["error"][-7:] for each in node.log] == ["bad ***"] * (dropped is not None)


def test_variables_shape_the_request_and_their_forms_for_traces_win(server, monkeypatch):
    node = Node(
        monkeypatch,
        ENDPOINT="http://127.0.0.1:1",
        TRACES_ENDPOINT=f"{server.url}/as/given",
        HEADERS="general=1",
        TRACES_HEADERS=" api-key = a%2Cb= ,tenant=x",
        COMPRESSION="gzip",
        TIMEOUT="",
        OTEL_SERVICE_NAME="cache",
        OTEL_RESOURCE_ATTRIBUTES="service.name=other,region=eu%20west",
        OTEL_METRICS_EXPORTER="none",
    )
    node.run()
    (request,) = server.requests
    headers = [request.headers[name] for name in ("api-key", "tenant", "general", "Content-Encoding")]
    assert (request.path, headers, node.log) == ("/as/given", ["a,b=", "x", None, "gzip"], [])
    attributes = json.loads(gzip.decompress(request.body))["resourceSpans"][0]["resource"]["attributes"]
    assert {each["key"]: each["value"]["stringValue"] for each in attributes} == {
        "service.name": "cache",
        "service.namespace": "shop",
        "service.instance.id": "1",
        "region": "eu west",
    }
    assert Environment({f"{OPTION}TIMEOUT": "2500"}).collector(server.url).timeout_s == 2.5


def test_headers_go_only_to_the_endpoint_of_the_environment(server, monkeypatch):
    node = Node(monkeypatch, ENDPOINT=f"{server.url}/own/", HEADERS=f"key={SECRET}")
    for setting in ("", f"{server.url}/other", f"{server.url}/own"):
        node.settings.update({"comity-traces-to": setting})
        node.run()
    monkeypatch.delenv(f"{OPTION}ENDPOINT")
    later = Node(monkeypatch, server.url)
    later.run()
    assert [(each.path.removesuffix("/v1/traces"), each.headers["key"]) for each in server.requests] == [
        ("/own", SECRET),
        ("/other", None),
        ("/own", SECRET),
        ("", None),
    ]
    assert [each["option"] for each in node.log + later.log] == [f"{OPTION}ENDPOINT", f"{OPTION}HEADERS"]


@pytest.mark.parametrize("variables", [{"OTEL_SDK_DISABLED": "TRUE"}, {"OTEL_TRACES_EXPORTER": "none"}])
def test_disabled_exporter_has_no_timer_and_no_queue(monkeypatch, variables):
    node = Node(monkeypatch, "http://127.0.0.1:1", ENDPOINT="http://127.0.0.1:1", **variables)
    assert (node.timers, node.tracer.unsent, node.log[0]["option"]) == ([], None, "comity-traces-to")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        (f"{OPTION}PROTOCOL", "grpc"),
        (f"{OPTION}HEADERS", SECRET),
        (f"{OPTION}HEADERS", f"key={SECRET}%0D%0Amore: 1"),
        (f"{OPTION}TRACES_ENDPOINT", f"{SECRET}:4318"),
        (f"{OPTION}TIMEOUT", "5s"),
        (f"{OPTION}CERTIFICATE", os.devnull),
        (f"{OPTION}CLIENT_CERTIFICATE", os.devnull),
        (f"{OPTION}CLIENT_KEY", os.devnull),
        ("OTEL_TRACES_SAMPLER", "always_on"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "1"),
    ],
)
def test_unsupported_or_invalid_variable_is_reported_without_its_value(name, value):
    ignored = Environment({f"{OPTION}ENDPOINT": "http://127.0.0.1:1", name: value}).ignored
    assert list(ignored) == [name]
    assert SECRET not in ignored[name]


@pytest.mark.slow
def test_protobuf_request_equals_the_json_request(server):
    schema = pytest.importorskip("opentelemetry.proto.collector.trace.v1.trace_service_pb2")
    parse = pytest.importorskip("google.protobuf.json_format").ParseDict
    tracer = Tracer(1, SimpleNamespace(now_ns=0, wall_ms=1 << 41), b"")
    first = tracer.begin("GET", client="é" * 200, commands=-300)
    tracer.end(tracer.begin_shared("batch", [first.context, tracer.begin("SET").context]))
    tracer.end(first, "ERR")
    request = tracing.encode(list(tracer.finished), {"service.name": "comity"})
    collector = Environment({f"{OPTION}PROTOCOL": "http/protobuf"}).collector(server.url)
    assert not collector.export(request).error
    for span in request["resourceSpans"][0]["scopeSpans"][0]["spans"]:
        for each in (span, *span["links"]):
            for name in {"traceId", "spanId", "parentSpanId"} & each.keys():
                each[name] = base64.b64encode(bytes.fromhex(each[name])).decode()
    message = schema.ExportTraceServiceRequest
    assert message.FromString(server.requests[0].body) == parse(request, message())
    assert server.requests[0].headers["Content-Type"] == "application/x-protobuf"


@pytest.mark.slow
def test_collector_with_a_private_ca_and_mutual_tls(tmp_path):
    now = datetime.now(UTC)
    ca = certificates.create_authority("traces", now)
    own = certificates.issue(
        ca, certificates.Identity("traces", certificates.NODE, "1"), now, hosts=["127.0.0.1"]
    )
    files = {"CERTIFICATE": ca.certificate, "CLIENT_CERTIFICATE": own.certificate, "CLIENT_KEY": own.key}
    for name, data in files.items():
        (tmp_path / name).write_bytes(data)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=tmp_path / "CERTIFICATE")
    context.load_cert_chain(tmp_path / "CLIENT_CERTIFICATE", tmp_path / "CLIENT_KEY")
    context.verify_mode = ssl.CERT_REQUIRED
    server = HTTPServer(("127.0.0.1", 0), Receiver)
    server.requests, server.replies = [], []
    server.socket = context.wrap_socket(server.socket, server_side=True)
    with serving(server) as port:
        url = f"https://127.0.0.1:{port}"
        paths = {OPTION + name: str(tmp_path / name) for name in files}
        environment = Environment({f"{OPTION}ENDPOINT": url, **paths})
        assert not environment.collector("").export({}).error
        assert environment.collector(f"{url}/other").export({}).error
        untrusted = Collector(url).export({})
    assert ("CERTIFICATE_VERIFY_FAILED" in untrusted.error, untrusted.is_retryable) == (True, False)
    assert len(server.requests) == 1
