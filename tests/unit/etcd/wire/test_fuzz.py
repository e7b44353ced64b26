"""Seeded conversations with the port: valid ones get the right answers, and damaged ones leave no trace."""

import json
from random import Random

import h2.settings
import hpack
import pytest
from aetcd.rpc import rpc_pb2 as pb
from tests.support.etcd_wire import event, value_of
from tests.unit.etcd.wire.memory_port import (
    KEEP_ALIVE,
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
    request_headers,
    turns,
)

from comity.etcd.wire import frames
from comity.etcd.wire.frames import frame

SIZES = (0, 1, 100, 16_372, 16_384, 65_530, 70_000)
SMALL = {"connection_request_bytes": 100_000, "connection_reply_bytes": 100_000, "stream_reply_bytes": 20_000}


def start_call(rng, client):
    """Start a call, and return its stream, the type of its responses, and what they must be."""
    size, count, kind = rng.choice(SIZES), rng.randrange(4), rng.randrange(4)
    if kind == 0:
        stream = client.start(PUT, pb.PutRequest(value=value_of(size)), ("token", str(count)))
        return stream, pb.PutResponse, [pb.PutResponse(prev_kv={"value": value_of(size)})]
    if kind == 1:
        stream = client.start(RANGE, pb.RangeRequest(limit=size), ("grpc-timeout", f"{size + 1}H"))
        return stream, pb.RangeResponse, [pb.RangeResponse(kvs=[{"value": value_of(size)}])]
    if kind == 2:
        create = {
            "key": b"fail",
            "range_end": bytes(rng.choice(SIZES)),
            "start_revision": count,
            "watch_id": size,
        }
        stream = client.start(WATCH, pb.WatchRequest(create_request=create), end=bool(count % 2))
        return stream, pb.WatchResponse, [event(number, size) for number in range(count)]
    client.send(
        stream := client.open(KEEP_ALIVE), framed(pb.LeaseKeepAliveRequest(ID=size)) * count, end=True
    )
    return stream, pb.LeaseKeepAliveResponse, [pb.LeaseKeepAliveResponse(ID=size, TTL=5)] * count


async def feed_in_pieces(rng, wire, data):
    while data:
        size = rng.choice((1, 9, 200, 20_000, len(data)))
        wire.feed(data[:size])
        data = data[size:]
        await turns(rng.randrange(3))


async def valid_conversation(rng):
    port, expected = MemoryPort(**SMALL), {}
    client = GrpcClient(port)
    for _ in range(40):
        step = rng.randrange(10)
        is_open = [number for number, each in client.http.streams.items() if each.open]
        if step < 3:
            stream, *expected[stream] = start_call(rng, client)
        elif step < 6:
            await feed_in_pieces(rng, client.wire, client.push())
        elif step < 9:
            client.pull()
        elif is_open and rng.random() < 0.6:
            client.cancel(stream := rng.choice(is_open))
            del expected[stream]
        else:
            client.http.ping(bytes(8))
            await client.settle()
            window = client.http.local_settings.initial_window_size + rng.choice(SIZES)
            client.http.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: window})
            await client.settle()
    await client.settle()
    for stream, (kind, messages) in expected.items():
        assert client.messages(stream, kind) == messages
        assert client.status(stream)[0] == (14 if kind is pb.WatchResponse else 0)
    assert (client.goaway, port.request_bytes) == (None, 0)
    (connection,) = port.connections
    calls = connection.session._calls
    assert (calls.by_stream, calls.unsent_bytes, calls.unsent_unary_bytes, calls.reserved_bytes) == (
        {},
        0,
        0,
        0,
    )


def damaged(rng, data):
    at, kind = rng.randrange(len(data) + 1), rng.randrange(3)
    return data[:at] + rng.randbytes(rng.randrange(3) if kind else 0) + data[at + (kind != 1) :]


def some_message(rng):
    key, size = rng.choice((b"", b"wait", b"fail")), rng.choice(SIZES)
    create = {"key": key, "start_revision": 3, "watch_id": size}
    whole = framed(rng.choice((pb.RangeRequest(key=key, limit=size), pb.WatchRequest(create_request=create))))
    return rng.choice((whole, whole, whole, damaged(rng, whole), size.to_bytes(5), bytes(16_384), b""))


def some_frames(rng):
    """Yield frames that are mostly plausible, so that the connection lives to reach deep states."""
    encoder, last = hpack.Encoder(), -1
    yield frames.PREFACE + frame(frames.SETTINGS, 0, 0)
    for _ in range(60):
        kind, stream = rng.randrange(12), max(1, last - 2 * rng.choice((0, 0, 0, 1, 3)))
        if kind < 3 or last < 0:
            last += 2
            headers = request_headers(rng.choice((RANGE, RANGE, WATCH, WATCH, KEEP_ALIVE, PUT, "/a")))
            headers += [("grpc-timeout", rng.choice(("0n", "1H", "1H", "")))] if rng.random() < 0.2 else []
            block = encoder.encode(headers[rng.random() < 0.05 :])
            block = damaged(rng, block) if rng.random() < 0.02 else block
            flags, cut = int(rng.random() < 0.1), rng.randrange(len(block) + 1)
            yield frame(frames.HEADERS, flags, last if rng.random() < 0.97 else stream, block[:cut])
            yield frame(frames.CONTINUATION, frames.END_HEADERS, last, block[cut:])
        elif kind < 8:
            yield frame(frames.DATA, rng.randrange(2), stream, some_message(rng))
        elif kind == 8:
            yield frames.reset(stream, frames.ErrorCode.CANCEL)
        elif kind == 9:
            yield frames.window_update(rng.choice((0, stream)), rng.choice(SIZES) + 1)
        elif kind == 10:
            yield frame(frames.SETTINGS, 0, 0, frames.SETTING.pack(rng.choice((1, 4)), rng.choice(SIZES)))
        elif rng.random() < 0.3:
            payload = rng.randbytes(rng.choice((0, 1, 4, 5, 6, 8)))
            yield frame(rng.randrange(11), rng.randrange(64), rng.choice((0, 2, stream)), payload)


def some_json(rng, depth=0):
    if depth > 3 or (depth and rng.random() < 0.55):
        return rng.choice((None, True, 3, -1, 1.5, 1e400, 1 << 64, "", "3", "d2FpdA==", "MOD", "\ud800", []))
    names = "key value limit sort_order ID create_request filters compare success request_txn target \ud800"
    found = {name: some_json(rng, depth + 1) for name in rng.sample(names.split(), rng.randrange(4))}
    return [found] if depth and rng.random() < 0.3 else found


def some_requests(rng):
    paths = ("/v3/kv/range", "/v3/kv/put", "/v3/kv/txn", "/v3/watch", "/v3beta/lease/keepalive")
    for _ in range(12):
        body = json.dumps(some_json(rng)).encode()
        request = http_request(rng.choice(paths), damaged(rng, body) if rng.random() < 0.2 else body)
        if rng.random() < 0.2:
            request = http_request(rng.choice(("/version?%=&", "/health")), verb=rng.choice(("GET", "HEAD")))
        yield request.replace(b"HTTP/1.1", b"HTTP/1.0") if rng.random() < 0.05 else request


async def damaged_conversation(rng, source):
    port = MemoryPort(**SMALL, streams=6, port_request_bytes=rng.choice((30_000, 1 << 20)))
    wire, output = Wire(port), b""
    for piece in source(rng):
        await feed_in_pieces(rng, wire, damaged(rng, piece) if rng.random() < 0.02 else piece)
        step = rng.random()
        if step < 0.3:
            output += wire.take()
        elif step < 0.33:
            await port.pass_seconds(rng.choice((1, 61)))
        elif step < 0.335:
            for connection in list(port.connections):
                connection.shut_down()
    await turns(60)
    if not (output := output + wire.take()).startswith(b"HTTP"):
        assert all(len(payload) <= frames.FRAME_BYTES for *_, payload in frames_in(output))
    wire.close()
    await turns()
    assert (port.request_bytes, port.connections, port.strangers, port.handlers.running) == (0, set(), {}, 0)


CONVERSATIONS = {
    "valid": valid_conversation,
    "frames": lambda rng: damaged_conversation(rng, some_frames),
    "json": lambda rng: damaged_conversation(rng, some_requests),
}


@pytest.mark.parametrize("kind", CONVERSATIONS)
@pytest.mark.parametrize(
    "seeds",
    [
        range(3),
        pytest.param(range(3, 100), marks=pytest.mark.slow),
        pytest.param(range(100, 5000), marks=pytest.mark.soak),
    ],
    ids=["few", "more", "many"],
)
def test_conversation(kind, seeds):
    for seed in seeds:
        try:
            in_loop(CONVERSATIONS[kind])(Random(seed))
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
