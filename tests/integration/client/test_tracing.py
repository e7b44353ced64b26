"""Both clients add their calls and the nodes' spans to the caller's trace, and tracing changes no result."""

import json
import random
import subprocess
import sys
from contextlib import nullcontext

import pytest
import redis
from opentelemetry import trace as opentelemetry
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF
from tests.support.tiers import soak_except
from tests.support.waiting import until

import comity
from comity.blocks import Trace


def paths(trace):
    """Return each span's operation, after those of its ancestors."""
    found = {}
    for span in trace.spans:
        found[span.span_id] = (*found.get(span.parent_id, ()), span.operation)
    return set(found.values())


def contexts_received(plain_client):
    return plain_client.info("commandstats").get("cmdstat_comity.trace", {}).get("calls", 0)


def node_spans(plain_client, trace_id):
    return json.loads(plain_client.execute_command("COMITY.SPANS", trace_id))


def test_write_has_the_spans_of_every_node_even_after_the_client_is_closed(cluster):
    trace = Trace()
    with comity.Client("127.0.0.1", cluster.node(1).endpoint.redis_port) as client, trace.span("save"):
        client.set("key", "secret")
    assert ("save", "comity SET", "SET", "batch", "entry", "WAL write") in paths(trace)

    def writers():
        assert trace.fetch(30)
        return {span.attributes["node"] for span in trace.spans if span.operation == "WAL write"}

    until("every node has written", lambda: writers() == {1, 2, 3})
    assert "secret" not in str(trace)


def test_commands_pipelines_and_errors_are_recorded(connect):
    client, trace = connect(), Trace()
    with trace.span("app"):
        assert client.set("weak:a", "x")
        with pytest.raises(redis.ResponseError):
            client.lpush("weak:a", 1)
        assert client.pipeline(transaction=False).incr("a").incr("b").execute() == [1, 1]
        assert client.pipeline().incr("a").incr("b").execute() == [2, 2]
    assert paths(trace) >= {
        ("app", "comity SET", "SET", "batch"),
        ("app", "comity pipeline", "INCRBY", "batch"),
        ("app", "comity transaction", "EXEC"),
    }
    failed = {span.operation: span.error for span in trace.spans if span.error}
    assert failed == {"comity LPUSH": "WRONGTYPE", "LPUSH": "WRONGTYPE"}


def test_trace_has_no_spans_of_another_service_and_stays_bounded(connect):
    client, caller = connect(), Trace(max_spans=3)
    with caller.span("caller"):
        client.set("a", 1)
        service = Trace.from_headers(caller.headers())
        with service.span("service"):
            client.get("a")
    assert {path[:3] for path in paths(service) if path[2:]} == {("service", "comity GET", "GET")}
    assert len(caller.spans) == 3
    assert caller.dropped > 0


def test_no_context_is_sent_without_a_sampled_trace(connect, plain_client):
    client, before = connect(), contexts_received(plain_client)
    trace = Trace.from_headers({"traceparent": Trace().headers()["traceparent"][:-1] + "0"})
    client.get("a")
    with trace.span("app"):
        client.get("a")
    client.get("a")
    assert (contexts_received(plain_client), paths(trace)) == (before, {("app",), ("app", "comity GET")})
    with Trace().span("app"):
        client.get("a")
    assert contexts_received(plain_client) == before + 1


def results(client, seed, traced):
    """Run generated calls, of which about the share `traced` is in a trace."""
    draw, choose, found = random.Random(seed), random.Random(0), []
    commands = [
        "INCR a",
        "GET a",
        "LPUSH a x",
        "GET weak:none",
        "MULTI",
        "EXEC",
        "DISCARD",
        "WATCH b",
        "NOPE",
    ]
    client.delete("a")
    for _ in range(40):
        batch, kind = [draw.choice(commands).split() for _ in range(3)], draw.randrange(4)
        try:
            with Trace().span("app") if choose.random() < traced else nullcontext():
                if kind < 3:
                    found.append(client.execute_command(*batch[0]))
                    continue
                pipeline = client.pipeline(transaction=draw.random() < 0.5)
                for words in batch:
                    pipeline.pipeline_execute_command(*words)
                found.append(pipeline.execute(raise_on_error=False))
        except (redis.RedisError, ValueError) as error:
            found.append(error)
    return comparable(found)


def comparable(result):
    if isinstance(result, list):
        return list(map(comparable, result))
    return (type(result), str(result)) if isinstance(result, Exception) else result


@pytest.mark.parametrize(
    "options", [{}, {"single_connection_client": True}, {"protocol": 3, "near_cache": 9}]
)
@pytest.mark.parametrize("seed", soak_except(range(2), 0))
def test_generated_calls_have_the_same_results_with_tracing(connect, options, seed):
    assert results(connect(**options), seed, 0.7) == results(connect(**options), seed, 0)


def test_client_caching_still_applies_to_the_next_command(connect):
    client = connect(single_connection_client=True)
    with Trace().span("app"):
        client.execute_command("CLIENT TRACKING", "ON", "OPTIN")
        client.execute_command("CLIENT CACHING", "YES")
        assert "caching-yes" in repr(client.execute_command("CLIENT TRACKINGINFO"))


@pytest.mark.parametrize("denied", [["comity.spans"], ["comity.spans", "comity.trace"]])
def test_user_who_may_not_trace_gets_results_and_the_reason(connect, plain_client, denied):
    rules = [f"-{name}" for name in denied]
    plain_client.execute_command(
        "ACL SETUSER", "untraced", "reset", "on", ">a long password", "~*", "+@all", *rules
    )
    plain_client.acl_log_reset()
    client, trace = connect(username="untraced", password="a long password"), Trace()
    with trace.span("app"):
        assert client.pipeline().incr("a").execute() == [1]
        assert client.incr("a") == 2
    assert sum(entry["count"] for entry in plain_client.acl_log()) == len(denied) - 1
    assert not trace.fetch()
    assert paths(trace) == {("app",), ("app", "comity transaction"), ("app", "comity INCRBY")}
    assert "NoPermissionError" in str(trace)
    plain_client.acl_deluser("untraced")


def test_server_without_the_commands_gives_results(connect, monkeypatch):
    monkeypatch.setattr("comity.client.executor.TRACE_COMMAND", "COMITY.UNKNOWN")
    for seed in range(2):
        assert results(connect(), seed, 0.7) == results(connect(), seed, 0)


def test_traced_write_whose_reply_is_lost_is_applied_once(connect, proxy):
    client, trace = connect(), Trace()
    client.ping()
    proxy.lose_reply = b"INCRBY"
    with trace.span("app"):
        assert (client.incr("a"), proxy.lose_reply) == (1, b"")
    assert [span.error for span in trace.spans if span.operation == "comity INCRBY"] == [None]


def test_silent_cluster_fails_the_span_but_not_the_reader(connect, proxy):
    client, trace = connect(call_s=0.3), Trace()
    until("the client is connected", client.ping, retry_on=redis.RedisError)
    proxy.silent = True
    with trace.span("app"), pytest.raises(redis.RedisError) as raised:
        client.get("a")
    assert not trace.fetch(0.05)
    assert [span.error for span in trace.spans] == [None, raised.type.__name__]


@pytest.fixture
def provider():
    provider = TracerProvider(shutdown_on_exit=False)
    provider.exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(provider.exporter))
    return provider


@pytest.mark.parametrize("is_global", [True, False])
def test_client_joins_an_opentelemetry_trace(connect, plain_client, provider, monkeypatch, is_global):
    if is_global:  # The real setter works only once in a process.
        monkeypatch.setattr(opentelemetry, "get_tracer_provider", lambda: provider)
    client = connect()
    client.set("a", "x")
    with provider.get_tracer("app").start_as_current_span("app"), pytest.raises(redis.ResponseError):
        client.lpush("a", 1)
    *calls, app = provider.exporter.get_finished_spans()
    expected = ("comity LPUSH", app.context.span_id, opentelemetry.SpanKind.CLIENT, "WRONGTYPE")
    found = [(each.name, each.parent.span_id, each.kind, each.status.description) for each in calls]
    assert found == [expected] * is_global
    root, *_ = (
        each for each in node_spans(plain_client, f"{app.context.trace_id:032x}") if each["name"] == "LPUSH"
    )
    assert root["parent"] == f"{[*calls, app][0].context.span_id:016x}"


def test_unsampled_opentelemetry_trace_sends_no_context(connect, plain_client):
    before = contexts_received(plain_client)
    with TracerProvider(ALWAYS_OFF, shutdown_on_exit=False).get_tracer("app").start_as_current_span("app"):
        connect().get("a")
    assert contexts_received(plain_client) == before


@pytest.mark.parametrize("hook", ["on_start", "on_end"])
def test_failing_opentelemetry_processor_fails_no_call(connect, provider, monkeypatch, hook):
    monkeypatch.setattr(opentelemetry, "get_tracer_provider", lambda: provider)
    provider.add_span_processor(processor := SpanProcessor())
    with provider.get_tracer("app").start_as_current_span("app"), monkeypatch.context() as patch:
        patch.setattr(processor, hook, lambda *args, **options: 1 / 0)
        assert connect().incr("a") == 1


def test_traced_client_imports_no_opentelemetry_beyond_what_redis_py_does(node):
    program = f"""
import sys, redis.asyncio
before = set(sys.modules)
import comity, comity.blocks
client = comity.Client("127.0.0.1", {node.endpoint.redis_port})
client.ping()
with comity.blocks.Trace().span("app"):
    client.ping()
print([name for name in set(sys.modules) - before if name.startswith(("opentelemetry", "comity.node"))])
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "[]\n"
