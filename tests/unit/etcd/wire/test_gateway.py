"""The JSON gateway and the plain pages."""

import asyncio
import base64
import json

import pytest
from aetcd.rpc import rpc_pb2 as pb
from google.protobuf.json_format import MessageToDict
from tests.support.etcd_wire import ODD_TEXT, event, value_of
from tests.support.waiting import async_until
from tests.unit.etcd.wire.memory_port import (
    MemoryPort,
    Wire,
    http_request,
    in_loop,
    parse_response,
    post,
    read_all,
    turns,
)

from comity.etcd.wire.calls import Caller
from comity.etcd.wire.gateway import TURN_BYTES
from comity.etcd.wire.json_messages import pieces_of

TOO_LARGE = "etcdserver: request is too large"


def b64(data):
    return base64.b64encode(data).decode()


def connect(**limits):
    port = MemoryPort(**limits)
    return Wire(port), port, port.handlers


@in_loop
async def test_requests_like_patronis_share_one_connection():
    wire, port, handlers = connect()
    compare = {"target": "MOD", "mod_revision": "7", "key": "YQ=="}
    txn = {"compare": [compare], "success": [{"requestPut": {"key": "YQ==", "lease": 5}}], "\ud800": 1}
    assert await post(wire, "/v3beta/kv/txn", txn) == (200, [{"succeeded": True}])
    assert handlers.puts == [
        pb.TxnRequest(
            compare=[{"target": "MOD", "mod_revision": 7, "key": b"a"}],
            success=[{"request_put": {"key": b"a", "lease": 5}}],
        )
    ]
    renewed = [{"result": {"ID": "9", "TTL": "5"}}]
    assert await post(wire, "/v3/lease/keepalive", {"ID": "9"}) == (200, renewed)
    assert await post(wire, "/v3/lease/keepalive", b'{"ID":9}\n{"ID":9}') == (200, renewed * 2)
    assert await post(wire, "/v3/kv/put", {"value": "+/8="}) == (200, [{"prev_kv": {"value": "+/8="}}])
    headers = ("Authorization: abc", "Grpc-Metadata-Hasleader: true")
    assert await post(wire, "/v3/kv/range", b"", *headers) == (200, [{"kvs": [{}]}])
    assert handlers.callers == [Caller("abc", b"", 0, "127.0.0.9", True)]
    assert (wire.is_closed, port.request_bytes) == (False, 0)


@in_loop
async def test_errors_have_the_gateways_shapes():
    wire, *_ = connect()
    error = {"error": ODD_TEXT, "code": 11, "message": ODD_TEXT}
    assert await post(wire, "/v3/kv/range", {"key": b64(b"fail")}) == (400, [error])
    text = "etcdserver: no leader"
    last = {
        "error": {"grpc_code": 14, "http_code": 503, "message": text, "http_status": "Service Unavailable"}
    }
    create = {"key": b64(b"fail")}
    assert await post(wire, "/v3/watch", {"create_request": create}) == (503, [last])
    status, lines = await post(wire, "/v3/watch", {"create_request": {**create, "start_revision": 1}})
    assert (status, lines) == (200, [{"result": {"events": [{"kv": {}}]}}, last])


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b"{", "Expecting"),
        (b"[]", "must be a JSON object"),
        (b"{}{}", "more than one"),
        (b"\xff", "utf-8"),
        (b"[" * 500, "nested"),
        ({"compare": [{"key": "/my key!"}]}, "key must be in base64"),
        ({"compare": [{"key": "YQ==Yg=="}]}, "key must be in base64"),
        ({"compare": [{"target": "MODIFIED"}]}, "target must be one of VERSION, CREATE"),
        ({"compare": [{"version": "x"}]}, "version"),
        ({"success": [{"request_put": {"lease": 1 << 70}}]}, "lease"),
        ({"success": [{}] * 30_000}, TOO_LARGE),
        pytest.param({"compare": [{"key": "A" * 2_100_000}]}, TOO_LARGE, marks=pytest.mark.slow),
    ],
    ids=lambda each: str(each)[:30],
)
@in_loop
async def test_invalid_body_is_refused_and_not_guessed_at(body, text):
    wire, _, handlers = connect()
    status, (error,) = await post(wire, "/v3/kv/txn", body)
    assert (status, error["code"], handlers.puts) == (400, 3, [])
    assert text in error["message"]


@pytest.mark.parametrize(
    ("request_bytes", "status", "text"),
    [
        (http_request("/v3/maintenance/snapshot", {}), 501, "does not implement /v3/maintenance/snapshot"),
        (http_request("/v3/kv/deleterange", {}), 501, "does not implement"),
        (http_request("/v2/keys"), 404, "under /v3/"),
        (http_request("/v3/kv/put"), 405, "POST"),
        (http_request("/version", {}), 405, "GET"),
        (http_request("/v3/kv/put", {}, "Origin: http://127.0.0.1:2379"), 403, "web pages"),
        (http_request("/v3/kv/put", {}, "Origin: null"), 403, "web pages"),
        (http_request("/v3/kv/put", {}, host="site.example:2379"), 421, "use the address 127.0.0.1"),
        (http_request("/version", host="site.example"), 421, "site.example"),
        (http_request("/v3/kv/put", {}, "Grpc-Timeout: soon"), 400, "grpc-timeout"),
        (http_request("/version", None, "A: " + "a" * 20_000), 431, "too large"),
        (b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 9999999\r\n\r\n", 400, TOO_LARGE),
        (b"*1\r\n$4\r\nPING\r\n\r\n", 400, "malformed"),
    ],
    ids=lambda each: str(each)[:30],
)
@in_loop
async def test_refused_request_ends_its_connection(request_bytes, status, text):
    wire, port, handlers = connect()
    wire.feed(request_bytes)
    found, (body,), is_complete = parse_response(await read_all(wire))
    assert (found, is_complete, handlers.puts, port.connections) == (status, True, [], set())
    assert text in json.loads(body)["message"]


@pytest.mark.parametrize(
    ("host", "local", "path"),
    [
        ("localhost:2379", "127.0.0.1", "/version"),
        ("[::1]:2379", "::1", "/version"),
        ("Etcd.example:2379", "127.0.0.1", "/version"),
        ("site.example", "192.0.2.1", "/version"),
        ("site.example", "127.0.0.1", "/health"),
    ],
)
@in_loop
async def test_page_is_served_under_a_name_that_no_site_can_rebind(host, local, path):
    wire = Wire(MemoryPort({"etcd.example"}), local)
    wire.feed(http_request(path, host=host, verb="HEAD") + http_request(path + "?a=1&verbose", host=host))
    first, _, second = (await read_all(wire)).partition(b"\r\n\r\n")
    assert first.startswith(b"HTTP/1.1 200")
    assert parse_response(second) == (200, [b"{'a': ['1'], 'verbose': ['']}"], True)


@in_loop
async def test_chunked_body_is_invited_and_limited():
    wire, port, handlers = connect(request_bytes=100)
    head = (
        b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n"
    )
    wire.feed(head)
    assert (await read_all(wire)).startswith(b"HTTP/1.1 100")
    wire.feed(b"1\r\n \r\n" * 201)
    assert TOO_LARGE.encode() in await read_all(wire)
    assert (handlers.puts, port.request_bytes) == ([], 0)


@in_loop
async def test_slow_watcher_stops_its_sender_and_gets_one_chunk_for_each_message():
    wire, port, handlers = connect(stream_reply_bytes=50_000)
    wire.feed(http_request("/v3/watch", {"create_request": {"start_revision": 40, "watch_id": 20_000}}))
    await turns(200)
    await port.pass_seconds(2 * port.limits.stall_s)
    assert handlers.events_sent <= 8
    _, chunks, is_complete = parse_response(await read_all(wire))
    expected = [
        MessageToDict(event(number, 20_000), preserving_proto_field_name=True) for number in range(40)
    ]
    assert ([json.loads(each)["result"] for each in chunks], is_complete) == (expected, False)
    wire.protocol.eof_received()
    await turns()
    assert (handlers.running, handlers.cancelled) == (0, 1)


@in_loop
async def test_large_reply_waits_for_its_reader_and_is_dropped_if_unread():
    reader, port, _ = connect()
    sleeper = Wire(port)
    for wire in (reader, sleeper):
        wire.feed(http_request("/v3/kv/range", {"limit": 1 << 20}))
    _, chunks, _ = parse_response(await read_all(reader))
    assert json.loads(b"".join(chunks)) == {"kvs": [{"value": b64(value_of(1 << 20))}]}
    assert len(sleeper.output) < 2 * TURN_BYTES
    await port.pass_seconds(port.limits.stall_s + 2)
    assert (reader.is_closed, sleeper.is_closed) == (False, True)


@in_loop
async def test_deadline_cancels_the_handler():
    wire, _, handlers = connect()
    wire.feed(http_request("/v3/kv/range", {"key": b64(b"wait")}, "Grpc-Timeout: 1m"))
    await async_until(lambda: wire.output)
    assert (parse_response(await read_all(wire))[0], handlers.running) == (504, 0)


@in_loop
async def test_timer_that_fires_early_does_not_end_a_call(monkeypatch):
    (wire, port, handlers), timers = connect(), []
    monkeypatch.setattr(port.loop, "call_later", lambda _, *timer: timers.append(timer))
    wire.feed(http_request("/v3/kv/range", {"key": b64(b"wait")}, "Grpc-Timeout: 1H"))
    await read_all(wire)
    callback, *arguments = timers.pop()
    callback(*arguments)
    assert (await read_all(wire), handlers.running, len(timers)) == (b"", 1, 1)


@in_loop
async def test_crash_of_a_page_is_reported():
    reports = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reports.append(context))
    wire, port, _ = connect()
    port.service.pages["/version"] = None
    assert ((await post(wire, "/version", None))[0], len(reports)) == (500, 1)


def test_pieces_of_a_large_message_are_small_and_give_its_json():
    pairs = [{"key": b"%d" % number, "value": bytes(500), "lease": 1 << 60} for number in range(100)]
    ranged = {"header": {"revision": 5}, "kvs": pairs, "more": True, "count": 100}
    for message in (
        pb.TxnResponse(succeeded=True, responses=[{"response_range": ranged}, {}]),
        pb.LeaseTimeToLiveResponse(TTL=-1, keys=[bytes(300)] * 100),
        pb.WatchResponse(cancel_reason="a:☃", events=[{"type": "DELETE", "kv": {"value": bytes(17_000)}}]),
    ):
        pieces = list(pieces_of(message))
        assert max(map(len, pieces)) < 23_000
        assert json.loads(b"".join(pieces)) == MessageToDict(message, preserving_proto_field_name=True)
