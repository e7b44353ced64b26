"""One link's window, lanes and reassembly, without a cluster."""

from collections import Counter, deque
from itertools import count, product

import pytest

from comity.node.runtime.flow.lanes import Lane, lane_of
from comity.node.runtime.flow.link import Link
from comity.node.runtime.flow.reassembly import Reassembly
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.flow import Mark, Part, Receipt
from comity.protocols.raft.messages import CODEC, Append, Heartbeat, InstallSnapshot
from comity.replica.logged import Entry
from comity.units import MIB
from comity.units import MILLISECOND_NS as MS

CLIENTS, TRANSFERS = 1, 2
LIMIT = 64 * MIB


class Wire:
    """A link whose groups always have data to send."""

    def __init__(self, *groups: int) -> None:
        serials = count()
        self.link = Link(
            0,
            lambda: (1, next(serials)),
            lambda each: Lane.CLIENT if each[0] == CLIENTS else Lane.TRANSFER,
            LIMIT,
        )
        self.groups, self.now_ns, self.free_ns = groups, 0, 0
        self.receipts: deque[tuple[int, Receipt]] = deque()
        for group in groups:
            self.link.admit(0, (group, 0, bytes(500 * MIB)))

    def run(self, seconds: int, megabits: int, round_trip_ms: int, turn_ms: int = 1) -> tuple[float, int]:
        """Return the share of the bandwidth that was used, and the longest queue in milliseconds."""
        self.sent: Counter[int] = Counter()
        queue_ns, delay_ns, turn_ns = 0, round_trip_ms * MS // 2, turn_ms * MS
        for _ in range(seconds * 1000 // turn_ms):
            self.now_ns += turn_ns
            while self.receipts and self.receipts[0][0] <= self.now_ns:
                self.link.on_receipt(self.now_ns, self.receipts.popleft()[1])
            for *data, mark in self.link.drain(self.now_ns):
                self.free_ns = max(self.free_ns, self.now_ns)
                for group, _, body in data:
                    self.sent[group] += len(body)
                    self.free_ns += len(body) * 8000 // megabits
                read_ns = ((self.free_ns + delay_ns) // turn_ns + 1) * turn_ns
                self.receipts.append(
                    (read_ns + delay_ns, Receipt(messages.decode(Mark, mark[2]).serial, read_ns))
                )
            queue_ns = max(queue_ns, self.free_ns - self.now_ns)
        return self.sent.total() * 8 / (seconds * megabits * 1e6), queue_ns // MS


@pytest.mark.slow
@pytest.mark.parametrize(("megabits", "round_trip_ms"), list(product((10, 200), (0, 20, 200))))
def test_window_fills_the_link_with_a_short_queue(megabits: int, round_trip_ms: int) -> None:
    wire = Wire(CLIENTS)
    wire.run(2, megabits, round_trip_ms)
    used, queue_ms = wire.run(12, megabits, round_trip_ms)
    assert used > 0.9
    assert queue_ms < 70 + round_trip_ms


@pytest.mark.slow
def test_long_turns_do_not_collapse_the_window() -> None:
    wire = Wire(CLIENTS)
    wire.run(2, 200, 20, turn_ms=60)
    assert wire.run(6, 200, 20, turn_ms=60)[0] > 0.8


@pytest.mark.slow
def test_window_follows_a_change_of_the_route() -> None:
    wire = Wire(CLIENTS)
    wire.run(1, 100, 0)
    wire.run(8, 100, 200)
    assert wire.run(5, 100, 200)[0] > 0.85
    wire.run(15, 10, 20)  # It takes two measurements of the minimum delay.
    assert wire.run(5, 10, 20)[1] < 100


def test_transfer_gets_an_eighth_of_a_link_that_clients_fill() -> None:
    wire = Wire(CLIENTS, TRANSFERS)
    wire.run(5, 10, 20)
    assert wire.sent[TRANSFERS] / wire.sent.total() == pytest.approx(1 / 8, abs=0.01)


def test_queue_to_a_peer_that_confirms_nothing_is_bounded() -> None:
    link, body = Wire().link, bytes(MIB)
    for _ in range(100):
        link.admit(0, (0, messages.KIND_PUBLICATION, body))
    assert LIMIT < link.queued_bytes <= LIMIT + 2 * MIB
    assert link.dropped == 100 - link.queued_bytes // MIB


def test_full_queue_drops_no_reply_to_a_proxied_request() -> None:
    link = Wire().link
    for number in range(100):
        link.admit(0, (0, messages.KIND_RELAYED, bytes([number]) * MIB))
    assert (link.queued_bytes, link.dropped) == (100 * MIB, 0)


@pytest.mark.parametrize(
    ("message", "lane"),
    [
        (Heartbeat(1, 5, 1), Lane.URGENT),
        (Append(1, 5, 1, 5, [Entry(1, 0, b"")]), Lane.CLIENT),
        (Append(1, 5, 1, 9, [Entry(1, 0, b"")]), Lane.TRANSFER),
        (InstallSnapshot(1, 5, 1, b"", b"", b"", b""), Lane.TRANSFER),
    ],
)
def test_lane_follows_the_type_of_message(message: object, lane: Lane) -> None:
    assert lane_of((0, messages.KIND_CORE, CODEC.encode(message)), lambda _: CODEC) is lane


def test_lost_repeated_and_reordered_parts_never_yield_a_wrong_message() -> None:
    texts = (b"abc", b"xyz")
    parts = [Part((1, serial), 0, at, 3, texts[serial][at : at + 1]) for serial in (0, 1) for at in range(3)]
    results = set()
    for order in product(parts, repeat=4):
        reassembly = Reassembly()
        results |= {reassembly.add(0, 0, part) for part in order}
    assert results == {None, *texts}
