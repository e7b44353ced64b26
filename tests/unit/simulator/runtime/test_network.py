from collections.abc import Sequence
from typing import Any

import pytest

from comity.node.runtime.turn import Envelope
from comity.simulator.runtime.event_loop import EventLoop
from comity.simulator.runtime.network import LOST, Network
from comity.simulator.settings import Settings

SECOND_NS = 10**9


class Machine:
    """A stub of the process interface that the network uses."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.generation = self.start_count = 1
        self.listening = True
        self.directory = ""
        self.frames: list[tuple[int, bytes | memoryview]] = []
        self.links: list[tuple[str, int]] = []

    def frame_arrived(self, generation: int, source: int, envelopes: Sequence[Envelope]) -> None:
        self.frames.append((source, envelopes[0][2]))

    def link_made(self, generation: int, peer: int) -> None:
        self.links.append(("up", peer))

    def link_lost(self, generation: int, peer: int, refused: bool) -> None:
        self.links.append(("refused" if refused else "lost", peer))

    def on_handshake(self, generation: int, peer: int, start_count: int, directory: str) -> None:
        self.links.append(("introduced", peer))


def pair(**settings: Any) -> tuple[EventLoop, Network, Machine, Machine]:
    loop = EventLoop()
    network = Network(loop, Settings(**settings), seed=5)
    machines: Any = (Machine(1), Machine(2))
    for machine in machines:
        network.add(machine)
    network.set_peers(1, [2])
    network.set_peers(2, [1])
    loop.run_until(SECOND_NS)
    return loop, network, *machines


def send(loop: EventLoop, network: Network, count: int) -> None:
    for number in range(count):
        network.send(1, 2, [(0, 0, b"%d" % number)])
        loop.run_until(loop.now_ns + 100_000)
    loop.run_until(loop.now_ns + SECOND_NS)


def test_frames_arrive_in_order_over_a_link_that_is_up() -> None:
    loop, network, one, two = pair(jitter_us=5_000)
    assert ("up", 2) in one.links
    assert ("introduced", 1) in two.links
    send(loop, network, 200)
    assert two.frames == [(1, b"%d" % number) for number in range(200)]


def test_loss_duplication_and_reordering_follow_configured_rates() -> None:
    loop, network, _, two = pair(loss=0.2, duplicate=0.2, reorder=0.2)
    send(loop, network, 1_000)
    bodies = [body for _, body in two.frames]
    assert 150 < network.lost_frames < 250
    assert 120 < network.duplicated_frames < 220
    assert len(bodies) == 1_000 - network.lost_frames + network.duplicated_frames
    assert bodies != sorted(bodies, key=int)


def test_one_way_cut_drops_frames_and_breaks_link_after_timeout() -> None:
    loop, network, one, two = pair()
    seen: list[int] = []
    network.on_frame = lambda source, target, sent_ns, arrival_ns, envelopes: seen.append(arrival_ns)
    network.cut(1, 2)
    network.send(1, 2, [(0, 0, b"lost")])
    network.send(2, 1, [(0, 0, b"kept")])
    loop.run_until(loop.now_ns + SECOND_NS)
    assert two.frames == []
    assert one.frames == [(2, b"kept")]
    assert seen[0] == LOST < seen[1]
    assert ("lost", 2) not in one.links
    loop.run_until(loop.now_ns + 4 * SECOND_NS)
    assert ("lost", 2) in one.links
    network.reconnect(1, 2)
    loop.run_until(loop.now_ns + SECOND_NS)
    assert one.links[-1] in (("up", 2), ("introduced", 2))
    network.send(1, 2, [(0, 0, b"again")])
    loop.run_until(loop.now_ns + SECOND_NS)
    assert two.frames == [(1, b"again")]


@pytest.mark.parametrize("cut", [False, True])
def test_dead_process_refuses_connections_unless_partitioned(cut: bool) -> None:
    loop, network, one, two = pair()
    if cut:
        network.cut(1, 2)
        network.cut(2, 1)
    two.listening = False
    network.process_died(2)
    loop.run_until(loop.now_ns + 50_000_000)
    assert (("refused", 2) in one.links) is not cut
