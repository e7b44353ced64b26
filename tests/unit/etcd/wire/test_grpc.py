"""gRPC calls: their messages, statuses, deadlines and flow control."""

import asyncio

import h2.settings
import pytest
from aetcd.rpc import rpc_pb2 as pb
from tests.support.etcd_wire import ODD_TEXT, event, value_of
from tests.unit.etcd.wire.memory_port import (
    KEEP_ALIVE,
    PUT,
    RANGE,
    WATCH,
    GrpcClient,
    MemoryPort,
    framed,
    in_loop,
    turns,
)

from comity.etcd.wire.calls import Caller, CallError, Code
from comity.etcd.wire.grpc_call import CALL_BYTES, DEADLINE_GRACE_S
from comity.etcd.wire.sender import TURN_BYTES

OK = (0, "")
WAIT = pb.RangeRequest(key=b"wait")


def watch(count, size=0, key=b""):
    return pb.WatchRequest(create_request={"key": key, "start_revision": count, "watch_id": size})


def connect(**limits):
    port = MemoryPort(**limits)
    return GrpcClient(port), port, port.handlers


@pytest.mark.parametrize("size", [0, 16_370, 16_380, 65_526, 65_527, 300_000])
@in_loop
async def test_request_and_response_of_any_size_arrive_whole(size):
    client, port, handlers = connect()
    stream = await client.call(PUT, pb.PutRequest(value=value_of(size)))
    assert client.status(stream) == OK
    assert [each.prev_kv.value for each in client.messages(stream, pb.PutResponse)] == [value_of(size)]
    assert (handlers.ended, port.request_bytes) == ([("Put", Code.OK)], 0)


@in_loop
async def test_each_call_has_the_caller_of_its_own_headers():
    client, _, handlers = connect()
    tokens = ["a", "a", "a", "b", "b", "a", *(f"{n % 30}" * 200 for n in range(40)), "a", "a"]
    for token in tokens:
        client.start(RANGE, b"", ("token", token))
    client.start(RANGE, b"", ("authorization", "Bearer c"), ("hasleader", "true"))
    await client.call(RANGE, b"")
    assert [each.token for each in handlers.callers[:-2]] == tokens
    assert handlers.callers[-2:] == [Caller("c", b"", 0, "127.0.0.9", True), Caller(address="127.0.0.9")]


@in_loop
async def test_error_text_is_percent_encoded():
    client, *_ = connect()
    stream = await client.call(RANGE, pb.RangeRequest(key=b"fail"))
    assert client.status(stream) == (Code.OUT_OF_RANGE, ODD_TEXT)
    assert b"100%25 of the key 'na%C3%AFve%0A" in client.headers[stream][b"grpc-message"]


@in_loop
async def test_crash_of_a_handler_is_reported_and_its_outcome_is_unknown():
    reports = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reports.append(context["exception"]))
    client, *_ = connect()
    code, text = client.status(await client.call(RANGE, pb.RangeRequest(key=b"crash")))
    assert (code, "may have taken effect" in text, "secret" in text) == (Code.INTERNAL, True, False)
    assert list(map(type, reports)) == [KeyError]


@in_loop
async def test_status_from_a_task_group_or_a_plain_function_reaches_the_client():
    def refuse(*_):
        raise CallError(Code.NOT_FOUND, "no")

    async def in_group(_):
        async with asyncio.TaskGroup():
            refuse()

    client, port, _ = connect()
    port.service.unary["Range"], port.service.streaming["Watch"] = refuse, in_group
    assert [client.status(await client.call(path, b"")) for path in (RANGE, WATCH)] == [(5, "no")] * 2


@pytest.mark.parametrize(
    ("path", "data", "code", "text"),
    [
        ("/etcdserverpb.Maintenance/Snapshot", framed(b""), Code.UNIMPLEMENTED, "Maintenance/Snapshot"),
        ("/v3lockpb.Lock/Lock", framed(b""), Code.UNIMPLEMENTED, "does not implement /v3lockpb.Lock/Lock"),
        (PUT, b"\1\0\0\0\0", Code.UNIMPLEMENTED, "turn compression off"),
        (WATCH, b"\1\0\0\0\0", Code.UNIMPLEMENTED, "turn compression off"),
        (PUT, b"", Code.INTERNAL, "exactly one"),
        (PUT, framed(b"") * 2, Code.INTERNAL, "exactly one"),
        (PUT, framed(b"\n\1a")[:-1], Code.INTERNAL, "exactly one"),
        (WATCH, framed(watch(1))[:-1], Code.INTERNAL, "ends within a request"),
        (PUT, framed(b"\xff"), Code.INTERNAL, "no valid PutRequest"),
    ],
)
@in_loop
async def test_bad_call_is_refused_and_the_connection_goes_on(path, data, code, text):
    client, port, handlers = connect()
    client.send(stream := client.open(path), data, end=True)
    await client.settle()
    assert client.status(stream)[0] == code
    assert text in client.status(stream)[1]
    assert (handlers.puts, port.request_bytes) == ([], 0)
    assert client.status(await client.call(RANGE, b"")) == OK


@pytest.mark.parametrize("path", [PUT, WATCH])
@in_loop
async def test_oversized_request_is_refused_from_its_prefix(path):
    client, port, _ = connect()
    client.send(stream := client.open(path), (port.limits.request_bytes + 1).to_bytes(5))
    await client.settle()
    assert client.status(stream) == (Code.INVALID_ARGUMENT, "etcdserver: request is too large")
    assert client.resets == {stream: 0}


@in_loop
async def test_deadline_reset_and_disconnection_cancel_the_handler():
    client, port, handlers = connect()
    late = await client.call(RANGE, WAIT, ("grpc-timeout", "1m"))
    await port.pass_seconds(DEADLINE_GRACE_S)
    assert handlers.running == 1
    await port.pass_seconds(1)
    streams = [await client.call(RANGE, WAIT, ("grpc-timeout", "1H")), await client.call(WATCH, watch(0))]
    assert client.status(late) == (Code.UNAVAILABLE, "etcdserver: request timed out")
    assert handlers.running == 2
    client.cancel(streams[0])
    await client.settle()
    assert handlers.running == 1
    client.wire.close()
    await turns()
    assert (handlers.running, port.request_bytes, port.connections) == (0, 0, set())
    assert [code for _, code in handlers.ended] == [Code.UNAVAILABLE, Code.CANCELLED, Code.CANCELLED]


@in_loop
async def test_stream_answers_each_request_beyond_its_first_window():
    client, *_ = connect()
    stream = client.open(KEEP_ALIVE)
    for number in range(100):
        padding = b"\x7a\xe8\x07" + bytes(1000)  # An unknown field.
        client.send(stream, framed(pb.LeaseKeepAliveRequest(ID=number).SerializeToString() + padding))
    await client.settle()
    assert [each.ID for each in client.messages(stream, pb.LeaseKeepAliveResponse)] == list(range(100))
    assert client.status(stream) is None
    client.send(stream, b"", end=True)
    await client.settle()
    assert client.status(stream) == OK


@in_loop
async def test_stream_that_its_handler_does_not_read_holds_one_window():
    client, port, handlers = connect()
    stream = client.start(WATCH, watch(0, key=b"wait"), end=False)
    client.send(stream, framed(watch(1, key=bytes(100_000))) * 3)
    await client.settle()
    assert 60_000 < port.request_bytes <= 65_535 + CALL_BYTES
    handlers.release.set()
    await client.settle()
    assert (handlers.events_sent, port.request_bytes) == (3, CALL_BYTES)


@in_loop
async def test_slow_watcher_stops_its_sender_and_no_other_call():
    client, _, handlers = connect(stream_reply_bytes=50_000)
    client.stalled.add(slow := client.start(WATCH, watch(40, 10_000, b"fail")))
    await client.settle()
    assert handlers.events_sent == 12
    assert client.status(await client.call(RANGE, pb.RangeRequest(limit=100_000))) == OK
    client.stalled.clear()
    client.widen(slow, 65_535)
    await client.settle()
    assert client.messages(slow, pb.WatchResponse) == [event(number, 10_000) for number in range(40)]
    assert client.status(slow) == (Code.UNAVAILABLE, "etcdserver: no leader")


@in_loop
async def test_slow_watchers_of_one_connection_share_a_bound():
    client, _, handlers = connect(connection_reply_bytes=100_000)
    client.stalled.update(client.start(WATCH, watch(99, 10_000)) for _ in range(10))
    await client.settle()
    assert sum(each.unsent_bytes for each in handlers.streams) < 100_000 + 10 * 10_100


@in_loop
async def test_sender_that_ignores_backpressure_ends_its_stream_without_a_gap():
    client, _, handlers = connect(stream_overflow_bytes=100_000)
    stream = await client.call(WATCH, watch(0))
    for number in range(30):
        handlers.streams[0].send(event(number, 20_000))
    await client.settle()
    assert [each.watch_id for each in client.messages(stream, pb.WatchResponse)] == list(range(5))
    assert client.status(stream)[0] == Code.RESOURCE_EXHAUSTED


@in_loop
async def test_large_reply_neither_fills_the_transport_nor_delays_a_small_one():
    client, *_ = connect()
    client.http.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 1 << 30})
    client.http.increment_flow_control_window(1 << 30)
    large = client.start(RANGE, pb.RangeRequest(limit=2 << 20))
    client.wire.feed(client.push())
    await turns(50)
    assert len(client.wire.output) < 2 * TURN_BYTES
    small = await client.call(RANGE, b"")
    assert client.finished == [small, large]
    assert client.messages(large, pb.RangeResponse)[0].kvs[0].value == value_of(2 << 20)


@in_loop
async def test_unary_calls_wait_for_unread_replies_which_are_dropped_in_the_end():
    client, port, handlers = connect(connection_reply_bytes=50_000)
    client.stalled.add(unread := client.start(RANGE, pb.RangeRequest(limit=200_000)))
    await client.settle()
    waiting = await client.call(PUT, b"")
    await port.pass_seconds(port.limits.stall_s)
    assert handlers.puts == []
    await port.pass_seconds(1)
    await client.settle()
    assert (client.resets, client.status(waiting)) == ({unread: 2}, OK)


@in_loop
async def test_paused_client_gets_the_reply_to_its_write():
    client, port, _ = connect()
    client.stalled.add(stream := client.start(PUT, pb.PutRequest(value=value_of(200_000))))
    await client.settle()
    await port.pass_seconds(10 * port.limits.stall_s)
    client.widen(stream, 200_000)
    await client.settle()
    assert client.messages(stream, pb.PutResponse)[0].prev_kv.value == value_of(200_000)


@in_loop
async def test_large_requests_take_turns_within_the_connections_memory():
    client, port, handlers = connect(connection_request_bytes=300_000)
    streams = [client.start(RANGE, pb.RangeRequest(key=b"wait", range_end=bytes(200_000))) for _ in range(6)]
    await client.settle()
    assert handlers.running == 2
    assert port.request_bytes < 2 * 201_000 + 4 * 65_536 + 6 * CALL_BYTES
    handlers.release.set()
    await client.settle()
    assert [client.status(each) for each in streams] == [OK] * 6


@in_loop
async def test_client_without_a_header_table_or_an_initial_window_is_served():
    client, *_ = connect()
    codes = h2.settings.SettingCodes
    await client.settle()
    client.http.update_settings({codes.HEADER_TABLE_SIZE: 0, codes.INITIAL_WINDOW_SIZE: 0})
    stream = await client.call(RANGE, b"")
    assert client.status(stream) is None
    client.http.update_settings({codes.INITIAL_WINDOW_SIZE: 3})
    await client.settle()
    assert client.status(stream) == OK
