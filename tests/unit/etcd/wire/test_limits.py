"""What a client cannot do to the port, and how the port stops."""

import hpack
import pytest
from aetcd.rpc import rpc_pb2 as pb
from tests.unit.etcd.wire.memory_port import (
    PUT,
    RANGE,
    WATCH,
    GrpcClient,
    MemoryPort,
    Wire,
    framed,
    frames_in,
    http_request,
    in_loop,
    parse_response,
    read_all,
    request_headers,
    turns,
)

from comity.etcd.wire import frames
from comity.etcd.wire.frames import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    PING,
    RST_STREAM,
    SETTINGS,
    ErrorCode,
    frame,
)
from comity.etcd.wire.http2 import MAX_UNSENT_BYTES, TURN_WORK

START = frames.PREFACE + frame(SETTINGS, 0, 0)
WAIT = pb.RangeRequest(key=b"wait")
CALM, PROTOCOL, FLOW = ErrorCode.ENHANCE_YOUR_CALM, ErrorCode.PROTOCOL_ERROR, ErrorCode.FLOW_CONTROL_ERROR


def block(path, *more):
    return hpack.Encoder().encode(
        [hpack.NeverIndexedHeaderTuple(*each) for each in request_headers(path, *more)]
    )


def opening(stream, path=RANGE):
    return frame(HEADERS, END_HEADERS, stream, block(path))


def setting(name, value):
    return frame(SETTINGS, 0, 0, frames.SETTING.pack(name, value))


VIOLATIONS = {
    "pings": (frame(PING, 0, 0, bytes(8)) * 60, CALM),
    "settings": (frame(SETTINGS, 0, 0) * 60, CALM),
    "long settings": (frame(SETTINGS, 0, 0, bytes(600)), CALM),
    "unknown frames": (frame(99, 0, 0) * 60, CALM),
    "resets": (
        b"".join(opening(n, WATCH) + frames.reset(n, ErrorCode.CANCEL) for n in range(1, 120, 2)),
        CALM,
    ),
    "empty data": (opening(1) + frame(DATA, 0, 1) * 60, CALM),
    "continuations": (frame(HEADERS, 0, 1) + frame(CONTINUATION, 0, 1) * 60, CALM),
    "long block": (frame(HEADERS, 0, 1, bytes(16_000)) + frame(CONTINUATION, 0, 1, bytes(1000)), CALM),
    "expanding block": (
        frame(HEADERS, END_HEADERS, 1, hpack.Encoder().encode([("a", "a" * 2000)] * 20)),
        CALM,
    ),
    "undecodable block": (frame(HEADERS, END_HEADERS, 1, b"\xfe"), ErrorCode.COMPRESSION_ERROR),
    "interrupted block": (frame(HEADERS, 0, 1) + frame(PING, 0, 0, bytes(8)), PROTOCOL),
    "long frame": (frames.HEAD.pack(16_385 << 8, 0, 1), ErrorCode.FRAME_SIZE_ERROR),
    "short ping": (frame(PING, 0, 0), ErrorCode.FRAME_SIZE_ERROR),
    "even stream": (opening(2), PROTOCOL),
    "idle stream": (frame(DATA, 0, 5, bytes(5)), PROTOCOL),
    "long padding": (opening(1) + frame(DATA, frames.PADDED, 1, b"\5a"), PROTOCOL),
    "beyond the window": (opening(1, WATCH) + frame(DATA, 0, 1, bytes(16_384)) * 4, FLOW),
    "huge window": (frames.window_update(0, frames.MAX_31_BITS), FLOW),
    "huge first window": (setting(frames.INITIAL_WINDOW_SIZE, 1 << 31), FLOW),
    "small frames": (setting(frames.MAX_FRAME_SIZE, 1), PROTOCOL),
}


@pytest.mark.parametrize("name", VIOLATIONS)
@in_loop
async def test_violation_ends_only_its_connection(name):
    port, (data, code) = MemoryPort(control_frames=50), VIOLATIONS[name]
    wire, other = Wire(port), GrpcClient(port)
    wire.feed(START + data)
    kind, _, _, payload = frames_in(await read_all(wire))[-1]
    assert (kind, int.from_bytes(payload[4:8]), wire.is_closed) == (GOAWAY, code, True)
    assert other.status(await other.call(RANGE, b"")) == (0, "")
    assert (port.request_bytes, port.handlers.running) == (0, 0)


@in_loop
async def test_control_frames_are_earned_by_responses_and_by_time():
    port = MemoryPort(control_frames=10, control_frames_per_s=1)
    client = GrpcClient(port)
    for number in range(40):
        client.http.ping(bytes(8))
        await (client.call(RANGE, b"") if number < 15 else port.pass_seconds(1))
        await client.settle()
    assert not client.wire.is_closed


@in_loop
async def test_padding_priority_and_continuation_are_understood_byte_by_byte():
    port, headers = MemoryPort(), block(PUT)
    wire, flags = Wire(port), frames.PADDED | frames.HAS_PRIORITY
    data = frame(HEADERS, flags, 1, b"\2" + bytes(5) + headers[:9] + bytes(2))
    data += frame(CONTINUATION, END_HEADERS, 1, headers[9:])
    data += frame(DATA, frames.PADDED | END_STREAM, 1, b"\3" + framed(pb.PutRequest(key=b"a")) + bytes(3))
    for byte in START + data:
        wire.feed(bytes([byte]))
    assert port.handlers.puts == [pb.PutRequest(key=b"a")]


@in_loop
async def test_stream_beyond_the_limit_is_refused_without_being_executed():
    port = MemoryPort(streams=2)
    wire = Wire(port)
    wire.feed(START + opening(1) + opening(3) + opening(5, PUT) + frame(DATA, END_STREAM, 5, framed(b"")))
    assert frames_in(await read_all(wire))[-1] == (RST_STREAM, 0, 5, ErrorCode.REFUSED_STREAM.to_bytes(4))
    assert port.handlers.puts == []


@pytest.mark.slow
@in_loop
async def test_burst_is_read_over_several_turns_and_not_at_all_while_its_answers_are_unread():
    port = MemoryPort()
    wire, client = Wire(port), hpack.Encoder()
    calls = [
        frame(
            HEADERS,
            END_HEADERS | END_STREAM,
            n,
            client.encode(request_headers("/" + "a" * 200), huffman=False),
        )
        for n in range(1, 6, 2)
    ]
    calls += [calls[-1][:5] + n.to_bytes(4) + calls[-1][9:] for n in range(7, 8000, 2)]
    wire.feed(START + b"".join(calls))
    await turns(1)
    assert len(frames_in(wire.output)) <= TURN_WORK + 3
    await turns(50)
    assert wire.is_paused
    assert len(wire.output) < MAX_UNSENT_BYTES + TURN_WORK * 600
    assert [kind for kind, *_ in frames_in(await read_all(wire))].count(HEADERS) == len(calls)


@pytest.mark.parametrize("data", [b"", b"PRI", frames.PREFACE, b"GET /version HT"])
@in_loop
async def test_unfinished_handshake_is_closed(data):
    port = MemoryPort()
    wire = Wire(port)
    wire.feed(data)
    await port.pass_seconds(port.limits.handshake_s)
    assert not wire.is_closed
    await port.pass_seconds(1)
    assert wire.is_closed


@in_loop
async def test_idle_strangers_and_unfinished_requests_end_but_an_idle_client_stays():
    port = MemoryPort()
    stranger, known, poller, poster = GrpcClient(port), GrpcClient(port), Wire(port), Wire(port)
    await stranger.call(RANGE, pb.RangeRequest(key=b"fail"))
    await known.call(RANGE, b"")
    unfinished, watch = known.start(PUT, b"", end=False), await known.call(WATCH, b"")
    poller.feed(http_request("/v3/kv/range", {}))
    poster.feed(http_request("/v3/kv/put", {})[:-1])
    await turns()
    await port.pass_seconds(port.limits.stall_s + 1)
    await known.settle()
    assert [each.is_closed for each in (stranger.wire, known.wire, poller, poster)] == [
        True,
        False,
        False,
        True,
    ]
    assert (known.status(unfinished)[0], known.status(watch), port.handlers.puts) == (14, None, [])


@in_loop
async def test_new_connection_at_the_limit_replaces_the_oldest_stranger():
    port = MemoryPort(connections=3)
    known = GrpcClient(port)
    await known.call(RANGE, b"")
    wires = [Wire(port) for _ in range(3)]
    assert [each.is_closed for each in (known.wire, *wires)] == [False, True, False, False]
    for wire in wires[1:]:
        wire.feed(http_request("/v3/kv/range", {}))
    await turns()
    assert port.free_slots() == 0


@pytest.mark.parametrize(
    "hoard",
    [
        START + opening(1) + frame(DATA, 0, 1, (99_999).to_bytes(5) + bytes(16_000)),
        START + b"".join(opening(n, WATCH) for n in range(1, 18, 2)),
        http_request("/v3/kv/put", bytes(20_000))[:-1],
    ],
    ids=["data", "streams", "json"],
)
@in_loop
async def test_strangers_that_hoard_requests_are_closed_before_a_client_with_a_larger_one(hoard):
    port = MemoryPort(port_request_bytes=200_000)
    known = GrpcClient(port)
    await known.call(RANGE, b"")
    stream = await known.call(RANGE, pb.RangeRequest(key=b"wait", range_end=bytes(100_000)))
    wires = [Wire(port) for _ in range(12)]
    for wire in wires:
        wire.feed(hoard)
        await turns()
        assert port.request_bytes <= 200_000
    port.handlers.release.set()
    await known.settle()
    assert (known.status(stream), any(each.is_closed for each in wires)) == ((0, ""), True)


@in_loop
async def test_shutdown_answers_unary_calls_ends_streams_and_executes_nothing_new():
    port = MemoryPort()
    wire, waiting, watching, idle = (Wire(port) for _ in range(4))
    wire.feed(START + opening(1) + frame(DATA, END_STREAM, 1, framed(WAIT)) + opening(3, WATCH))
    waiting.feed(http_request("/v3/kv/range", {"key": "d2FpdA=="}) + http_request("/v3/kv/put", {}))
    watching.feed(http_request("/v3/watch", {}))
    await read_all(wire)
    for connection in list(port.connections):
        connection.shut_down()
    wire.feed(opening(5, PUT) + frame(DATA, END_STREAM, 5, framed(b"")))
    goaway, ending, _, refusal = frames_in(await read_all(wire))
    assert (goaway[0], goaway[3][:8]) == (GOAWAY, (3).to_bytes(4) + bytes(4))
    assert ("grpc-status", "14") in hpack.Decoder().decode(ending[3])
    assert refusal == (RST_STREAM, 0, 5, ErrorCode.REFUSED_STREAM.to_bytes(4))
    assert [each.is_closed for each in (wire, waiting, watching, idle)] == [False, False, True, True]
    port.handlers.release.set()
    assert hpack.Decoder().decode(frames_in(await read_all(wire))[-1][3]) == [("grpc-status", "0")]
    assert [parse_response(each.output)[0] for each in (waiting, watching)] == [200, 503]
    assert (port.connections, port.handlers.puts) == (set(), [])


@in_loop
async def test_client_may_keep_cancelling_calls_that_an_outage_has_delayed():
    port = MemoryPort(control_frames=10, control_frames_per_s=0)
    client = GrpcClient(port)
    for _ in range(3):
        streams = [client.start(RANGE, WAIT) for _ in range(15)]
        await client.settle()
        await port.pass_seconds(1)
        for stream in streams:
            client.cancel(stream)
        await client.settle()
    assert (client.wire.is_closed, port.handlers.cancelled) == (False, 45)


@in_loop
async def test_client_may_keep_resetting_streams_that_have_failed():
    wire = Wire(MemoryPort(control_frames=10))
    wire.feed(START + b"".join(opening(n, "/a") + frames.reset(n, ErrorCode.CANCEL) for n in range(1, 60, 2)))
    await turns()
    assert not wire.is_closed


@in_loop
async def test_response_to_a_caller_without_a_login_leaves_it_a_stranger():
    port = MemoryPort(connections=2)
    port.service.knows = lambda caller: caller.token == "good"
    known, stranger = GrpcClient(port), GrpcClient(port)
    await known.call(RANGE, b"", ("token", "good"))
    assert stranger.status(await stranger.call(RANGE, b"")) == (0, "")
    Wire(port)
    assert (known.wire.is_closed, stranger.wire.is_closed) == (False, True)


@pytest.mark.parametrize("is_json", [False, True])
@in_loop
async def test_unread_replies_of_all_connections_are_bounded_and_a_reader_keeps_its_place(is_json):
    port, size = MemoryPort(port_reply_bytes=1_500_000), 400_000
    wires = []
    for _ in range(8):
        if is_json:
            wires.append(Wire(port))
            wires[-1].feed(http_request("/v3/kv/range", {"limit": size}))
        else:
            wires.append((client := GrpcClient(port)).wire)
            client.start(RANGE, pb.RangeRequest(limit=size))
            client.wire.feed(client.push())
        await turns(30)
        await port.pass_seconds(1)
    assert [each.is_closed for each in wires[:4]] == [True] * 4
    assert not wires[-1].is_closed
    reader = GrpcClient(port)
    assert reader.status(await reader.call(RANGE, pb.RangeRequest(limit=3 * size))) == (0, "")
    assert (port.reply_bytes, wires[-1].is_closed) == (0, True)


@in_loop
async def test_replies_to_calls_that_have_started_together_are_bounded():
    port = MemoryPort(port_reply_bytes=1_500_000)
    client = GrpcClient(port)
    for _ in range(20):
        client.start(RANGE, pb.RangeRequest(key=b"wait", limit=400_000))
    await client.settle()
    port.handlers.release.set()
    await turns()
    assert (client.wire.is_closed, port.reply_bytes, port.request_bytes) == (True, 0, 0)
