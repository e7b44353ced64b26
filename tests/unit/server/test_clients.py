"""Output buffer limits for clients that read slowly or not at all."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from comity.node.clients.output_room import OutputRoom
from comity.node.clients.waits import Waits
from comity.node.runtime.config import HostConfig, NodeLimits
from comity.node.runtime.context import NodeContext
from comity.server import clients
from comity.server.clients import Client, ClientPort
from comity.server.host_loop import HostLoop

MEGABYTE = 1 << 20


def node_context(bounds: NodeLimits) -> NodeContext:
    return NodeContext(HostConfig(node=1, joining=True, bounds=bounds), 1, 1, print)


class Socket:
    """A fake transport. Tests simulate the client's reads by lowering `waiting`."""

    def __init__(self) -> None:
        self.waiting = 0
        self.aborted = False
        self.reading = True

    def set_write_buffer_limits(self, high: int, low: int) -> None:
        """Ignore the limits."""

    def get_extra_info(self, name: str) -> None:
        return None

    def get_write_buffer_size(self) -> int:
        return self.waiting

    def write(self, data: bytes) -> None:
        self.waiting += len(data)

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True

    def is_closing(self) -> bool:
        return self.aborted

    def abort(self) -> None:
        self.aborted = True


class Port:
    """A Redis port with fake clients and a manual clock."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, **bounds: int) -> None:
        self.now_s = 0.0
        self.later: list[Any] = []
        self.writable_events: list[tuple[Any, ...]] = []
        self.reasons: list[str] = []
        self.resumed: list[Any] = []
        self.subscribers: set[int] = set()
        self.throttled: set[int] = set()
        context = node_context(NodeLimits(**bounds))
        self.early_replies = SimpleNamespace(held_bytes=lambda _: 0)
        self.room = OutputRoom(context, Waits(context, self.resumed.append))
        host = SimpleNamespace(
            config=SimpleNamespace(bounds=NodeLimits(**bounds)),
            clients=SimpleNamespace(connections={n: Mock() for n in range(10)}, output_room=self.room),
            context=context,
            scatter_gather=SimpleNamespace(early_replies=self.early_replies),
            client_drain=SimpleNamespace(may_be_sending=lambda _: False),
            client_input=SimpleNamespace(
                on_connect=lambda *_: None,
                is_waiting=lambda _: False,
                is_throttled=self.throttled.__contains__,
                receives_pushes=self.subscribers.__contains__,
                on_writable=lambda number, ok: self.writable_events.append((number, ok)),
            ),
        )
        loop = SimpleNamespace(
            time=lambda: self.now_s,
            call_later=lambda _, action: self.later.append(action),
            call_soon=self.later.append,
        )
        driver = SimpleNamespace(
            host=host,
            loop=loop,
            log_event=lambda *_, reason, **__: self.reasons.append(reason),
            deliver=lambda handler, *args: handler(*args),
        )
        self.port = ClientPort(cast("HostLoop", driver))

    def client(self) -> tuple[Client, Socket]:
        client, transport = self.port._new_client(), Socket()
        client.connection_made(cast("asyncio.Transport", transport))
        return client, transport

    def answer(self, client: Client, size: int) -> None:
        self.port.write_all([(client.number, bytes(size))])
        client.pause_writing()

    def advance(self, seconds: float) -> None:
        self.now_s += seconds
        due, self.later = self.later, []
        for action in due:
            action()


def test_slow_reader_is_not_closed_while_it_makes_progress(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    port = Port(monkeypatch)
    client, transport = port.client()
    port.answer(client, 128 * MEGABYTE)
    assert port.writable_events == [(client.number, False)]
    while transport.waiting > MEGABYTE:
        transport.waiting -= MEGABYTE
        port.advance(9)
    assert not transport.is_closing()
    client.resume_writing()
    assert port.writable_events[1:] == [(client.number, True)]
    port.port.resume(client.number)
    port.advance(1)
    assert port.later == []


def test_stalled_client_over_buffer_limit_is_closed_after_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    port = Port(monkeypatch)
    (much, stalled), (little, patient) = port.client(), port.client()
    port.answer(much, 65 * MEGABYTE)
    port.answer(little, 63 * MEGABYTE)
    port.advance(9.9)
    assert not stalled.is_closing()
    port.advance(0.2)
    assert stalled.is_closing()
    port.advance(1000)
    assert not patient.is_closing()


def test_early_replies_count_towards_the_total_output_limit(monkeypatch):
    port = Port(monkeypatch, output_bytes=100 * MEGABYTE)
    client, transport = port.client()
    port.early_replies.held_bytes = lambda _: 100 * MEGABYTE
    port.answer(client, 10 * MEGABYTE)
    port.advance(11)
    assert transport.is_closing()


def test_total_output_limit_closes_the_largest_clients_that_do_not_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    port = Port(monkeypatch, output_bytes=100 * MEGABYTE)
    made = [port.client() for _ in range(9)]
    for number, (client, _) in enumerate(made):
        port.answer(client, (10 + number) * MEGABYTE)
    port.advance(9)
    assert (port.room.is_full, port.reasons) == (True, [])
    made[8][1].waiting -= 1
    port.advance(1)
    assert [transport.is_closing() for _, transport in made] == [False] * 6 + [True, True, False]
    assert not port.room.is_full


@pytest.mark.parametrize(
    ("memory_bytes", "is_subscriber", "closed"),
    [(1000 * MEGABYTE, False, []), (1000 * MEGABYTE, True, [1]), (80 * MEGABYTE, False, [])],
)
def test_replies_that_cannot_wait_close_a_subscriber_but_no_other_reader(
    monkeypatch: pytest.MonkeyPatch, memory_bytes: int, is_subscriber: bool, closed: list[int]
) -> None:
    port = Port(monkeypatch, output_bytes=40 * MEGABYTE, request_memory_bytes=memory_bytes)
    made = [port.client() for _ in range(4)]
    port.subscribers.update([made[1][0].number] * is_subscriber)
    for (client, _), size in zip(made, (30, 41, 30, 30), strict=True):
        port.answer(client, size * MEGABYTE)
    assert [at for at, (_, transport) in enumerate(made) if transport.is_closing()] == closed


def test_large_read_waits_until_a_slow_reader_has_freed_its_whole_reply(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    port = Port(monkeypatch, output_bytes=40 * MEGABYTE)
    client, transport = port.client()
    port.answer(client, 60 * MEGABYTE)
    assert [port.room.admits(8, size * MEGABYTE) for size in (1, 10)] == [True, False]
    port.room.wait(Mock(number=9, waits=0, closed=False), 10 * MEGABYTE)
    while transport.waiting:
        transport.waiting -= MEGABYTE // 2
        port.advance(1)
    assert (port.resumed, transport.is_closing()) == ([], False)
    client.resume_writing()
    port.advance(0.01)
    assert len(port.resumed) == 1


@pytest.mark.parametrize("limit", ["connection_input_bytes", "input_bytes"])
def test_client_that_reads_nothing_is_read_up_to_the_limit_and_then_closed(
    monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    port = Port(monkeypatch, **{limit: 8 * MEGABYTE})
    (long, stuck), (short, patient) = port.client(), port.client()
    port.answer(long, 40 * MEGABYTE)
    port.answer(short, 40 * MEGABYTE)
    for _ in range(8):
        assert stuck.reading
        long.data_received(bytes(MEGABYTE))
    assert not stuck.reading
    short.data_received(b"PING\r\n")
    port.advance(9.9)
    assert not stuck.is_closing()
    port.advance(0.2)
    assert stuck.is_closing()
    assert port.reasons == [f"its pipeline has reached bounds.{limit}, and it reads no replies"]
    port.advance(1000)
    assert patient.reading
    assert not patient.is_closing()


def send_ahead(port: Port, client: Client, transport: Socket) -> int:
    """Send to a node that takes no input from the client. Return the megabytes that it has read."""
    backlogs, sent = port.port.backlogs, 0
    backlogs.set_paused(backlogs.open(client.number, cast("asyncio.Transport", transport)), True)
    while transport.reading and sent < 100:
        client.data_received(bytes(MEGABYTE))
        sent += 1
    return sent


def test_fast_senders_are_read_ahead_and_each_leaves_room_for_the_others(monkeypatch):
    port = Port(monkeypatch, input_bytes=64 * MEGABYTE)
    senders = [port.client() for _ in range(7)]
    assert [send_ahead(port, *each) for each in senders] == [16, 8, 4, 2, 1, 1, 0]
    stuck, transport = port.client()
    port.answer(stuck, 40 * MEGABYTE)
    assert send_ahead(port, stuck, transport) == 32
    port.advance(1000)
    assert not any(transport.is_closing() for _, transport in senders)


def test_throttled_or_unauthenticated_sender_is_not_read_ahead(monkeypatch):
    port = Port(monkeypatch)
    throttled, stranger = port.client(), port.client()
    port.throttled.add(throttled[0].number)
    port.port.driver.host.clients.connections[stranger[0].number].login.permissions = None
    assert [send_ahead(port, *throttled), send_ahead(port, *stranger)] == [0, 0]


def test_execution_resumes_at_the_input_limit_while_replies_are_few(monkeypatch: pytest.MonkeyPatch) -> None:
    port = Port(monkeypatch, connection_input_bytes=MEGABYTE)
    client, _ = port.client()
    port.answer(client, 2 * MEGABYTE)
    client.data_received(bytes(MEGABYTE))
    assert port.writable_events == [(client.number, False), (client.number, True)]


@pytest.mark.parametrize(("last_command", "is_dropped"), [("quit", False), ("get", True)])
def test_killed_client_that_reads_nothing_is_closed_but_one_that_quits_is_not(
    monkeypatch: pytest.MonkeyPatch, last_command: str, is_dropped: bool
) -> None:
    port = Port(monkeypatch)
    client, transport = port.client()
    connection = port.port.driver.host.clients.connections[client.number]
    connection.input.final_error, connection.last_command = None, last_command
    port.answer(client, 2 * MEGABYTE)
    port.port.close(client.number)
    port.advance(9.9)
    assert (transport.reading, transport.is_closing()) == (True, False)
    port.advance(0.2)
    assert transport.is_closing() == is_dropped


@pytest.mark.parametrize("is_dropped", [False, True])
def test_reset_client_is_kept_for_its_requests_unless_some_were_dropped(monkeypatch, is_dropped):
    port = Port(monkeypatch)
    client, _ = port.client()
    driver = port.port.driver
    driver.enter = driver.deliver
    driver.host.client_input.on_reset, driver.host.client_input.on_disconnect = Mock(), Mock()
    monkeypatch.setattr(clients, "remaining_input", lambda _: b"second")
    port.answer(client, 65 * MEGABYTE)
    client.data_received(b"first ")
    port.advance(11 if is_dropped else 0)
    client.connection_lost(ConnectionResetError())
    kept = [b"".join(each.requests) for each in port.port.backlogs.by_number.values()]
    assert kept == ([] if is_dropped else [b"first second"])
    assert driver.host.client_input.on_disconnect.called == is_dropped


class Input:
    """A Redis port with a few clients, whose node records its input and may ask for a pause."""

    def __init__(self, count: int = 3) -> None:
        self.events: list[Any] = []
        self.soon: list[Any] = []
        self.paused: list[int] = []
        client_input = SimpleNamespace(
            on_connect=lambda *_: None,
            on_chunks=lambda chunks: (
                self.events.append(chunks) or [n for n in chunks if chunks[n] == b"pause"]
            ),
            on_data=lambda number, data: self.events.append({number: data}),
            on_disconnect=self.events.append,
            on_half_close=lambda *_: False,
        )
        host = SimpleNamespace(
            config=SimpleNamespace(bounds=NodeLimits()),
            client_input=client_input,
            context=node_context(NodeLimits()),
            clients=SimpleNamespace(has_work=True, connections={}, output_room=Mock(is_full=False)),
            fast_path=SimpleNamespace(after_client_input=lambda: None),
        )
        driver = SimpleNamespace(
            host=host,
            loop=SimpleNamespace(call_soon=self.soon.append, time=lambda: 0, call_later=lambda *_: None),
            deliver=lambda handler, *args: handler(*args),
            step=lambda handler: handler(),
            enter=lambda handler, *args: handler(*args),
            flush=lambda: self.events.append("turn"),
            turn_scheduled=False,
            end_iteration_soon=lambda: self.soon.append(driver.deliver_collected),
        )
        port = ClientPort(cast("HostLoop", driver))
        self.clients = [Client(port, number, False) for number in range(count)]
        for client in self.clients:
            socket = Socket()
            socket.pause_reading = lambda number=client.number: self.paused.append(number)
            client.connection_made(socket)


def test_small_input_of_one_loop_iteration_reaches_the_node_together() -> None:
    port = Input()
    for client, data in zip(port.clients, (b"a", b"b", b"pause"), strict=True):
        client.data_received(data)
    port.soon.pop()()
    assert (port.events, port.paused, port.soon) == ([{0: b"a", 1: b"b", 2: b"pause"}], [2], [])


def test_much_input_reaches_the_node_in_slices_and_in_order() -> None:
    port, data = Input(64), bytes(8000)
    for client in port.clients:
        client.data_received(data)
    port.soon.pop()()
    port.clients[0].data_received(b"next")
    port.clients[63].data_received(b"next")
    while port.soon:
        port.soon.pop()()
    assert max(sum(map(len, chunks.values())) for chunks in port.events) <= 1.5 * clients.SLICE_BYTES
    received = [b"".join(chunks.get(number, b"") for chunks in port.events) for number in range(64)]
    assert received == [data + b"next", *[data] * 62, data + b"next"]


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        (lambda client: client.data_received(b"c"), [{1: b"bc"}]),
        (lambda client: client.eof_received(), [{1: b"b"}, "turn"]),
        (lambda client: client.connection_lost(None), [{1: b"b"}, 1]),
    ],
)
def test_collected_input_precedes_the_next_event_of_its_client(event: Any, expected: list[Any]) -> None:
    port = Input()
    port.clients[0].data_received(b"a")
    port.clients[1].data_received(b"b")
    event(port.clients[1])
    port.soon.pop()()
    assert port.events == [*expected, {0: b"a"}]
