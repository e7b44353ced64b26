"""Cores in one process, in virtual time, over a network and disks that a seed makes unreliable.

Messages are encoded and decoded on their way; they are lost, doubled, delayed and overtake each other; nodes
crash, keeping only what was durable, and come back; clocks differ. Every core is audited after every turn.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, ClassVar, Generic, TypeVar

from comity.replica import NEVER, Codec, CoreContext, Effects, Member, Members, Outcome, SeededRng, View

MS = 1_000_000
SECOND = 1000 * MS
EPOCH_MS = 1_700_000_000_000
MILLION = 1_000_000
C = TypeVar("C")


@dataclass
class Faults:
    """Chances of a message; delays in nanoseconds; how long a turn takes to be durable."""

    loss: float = 0.0
    double: float = 0.0
    delay: tuple[int, int] = (MS // 2, 2 * MS)
    slow: float = 0.0
    slow_delay: tuple[int, int] = (20 * MS, 300 * MS)
    sync: tuple[int, int] = (MS // 10, MS)


@dataclass
class Node:
    """A replica and its disk."""

    number: int
    disk: Any
    view: View
    """The latest that it was given."""
    core: Any = None
    life: int = 0
    alive: bool = False
    turning: bool = False
    """Whether its turn ends soon."""
    ahead_ns: int = 0
    rate_ppm: int = 0
    """Of its clock."""
    clock_ms: int = 0
    """How far its wall clock is ahead."""
    gated: list[tuple[int, int, Any]] = field(default_factory=list)
    """(how much must be durable first, peer, message)."""
    waiting: dict[int, Callable[[Outcome], None]] = field(default_factory=dict)


class Cluster(Generic[C]):
    """One keyspace. `latest` is the view that the control group gave out last."""

    codec: ClassVar[Codec]
    make: ClassVar[Callable[..., Any]]
    """Makes a core."""
    usual: ClassVar[Any]
    """Options."""
    faults = Faults()

    def __init__(
        self,
        seed: int = 1,
        nodes: int | Iterable[int] = 3,
        options: Any = None,
        view: View | None = None,
        faults: Faults | None = None,
    ) -> None:
        numbers = tuple(range(1, nodes + 1) if isinstance(nodes, int) else nodes)
        self.seed = seed
        self.random = SeededRng(seed, "cluster")
        self.options = options or self.usual
        self.faults = faults or self.faults
        self.now_ns = SECOND
        self.events: list[tuple[int, int, Callable[[], object]]] = []
        self.count = 0
        self.cut: set[tuple[int, int]] = set()
        self.trace: list[tuple[int, int, int, bytes]] = []
        """(when, sender, receiver, bytes) of every message."""
        self.messages: Counter[str] = Counter()
        """By type."""
        self.requests = 0
        self.latest = view or View(1, numbers)
        self.nodes: dict[int, Node] = {}
        for number in numbers:
            self.add(number)

    # -- nodes

    def empty_disk(self) -> Any:
        raise NotImplementedError

    def build(self, node: Node, context: CoreContext) -> C:
        """A core from what is on the disk."""
        raise NotImplementedError

    def add(self, number: int) -> None:
        """A node with an empty disk."""
        node = self.nodes[number] = Node(number, self.empty_disk(), self.latest)
        self.wind(node)
        self.restart(number)

    def wind(self, node: Node) -> None:
        """Set its clocks."""

    def restart(self, number: int) -> None:
        node = self.nodes[number]
        if node.alive:
            return
        life = node.life
        context = CoreContext(
            node=number,
            group="test",
            members=Members(voters=(), known=tuple(Member(node, f"host{node}:1") for node in range(1, 10))),
            stream=lambda label: SeededRng(self.seed, f"{number} {life} {label}"),
            note=lambda *_, **__: None,
            view=self.view_at_start(number),
            wall_ms=lambda: EPOCH_MS + self.now_ns // MS + node.clock_ms,
        )
        node.core = self.build(node, context)
        node.alive = True
        node.core.start(self.clock(node))
        self.end_turn(node)

    def view_at_start(self, number: int) -> View:
        """What a node knows of the control group when it starts."""
        return self.latest

    def crash(self, number: int, keep: int = 0) -> None:
        """keep: how much of what is on its way to the disk gets there."""
        node = self.nodes[number]
        if node.alive:
            node.alive = node.turning = False
            node.life += 1
            node.gated.clear()
            node.disk = node.disk.left(keep)

    def clock(self, node: Node) -> int:
        return self.now_ns + node.ahead_ns + (self.now_ns - SECOND) * node.rate_ppm // MILLION

    def __getitem__(self, number: int) -> C:
        assert self.nodes[number].alive, f"node {number} is down"
        core: C = self.nodes[number].core
        return core

    def up(self) -> list[int]:
        return [number for number, node in self.nodes.items() if node.alive]

    # -- views

    def give(self, view: View, but: tuple[int, ...] = ()) -> None:
        """As the control group would, to every node that is up."""
        self.latest = view
        for number in self.nodes:
            if number not in but:
                self.give_view(number, view)

    def spread(self, view: View, slowest_ns: int = 0, but: tuple[int, ...] = ()) -> None:
        """A new view, which reaches each node in its own time."""
        self.latest = view
        for number in self.nodes:
            delay_ns = self.random.below(slowest_ns + 1)
            if self.random.chance(0.5):
                delay_ns //= 20
            if number not in but:
                self.after(delay_ns, partial(self.give_view, number, view))

    def give_view(self, number: int, view: View) -> None:
        """To one node."""
        node = self.nodes[number]
        node.view = max(node.view, view, key=lambda view: view.epoch)
        self.tell(node, node.life, lambda core, now_ns: core.view(now_ns, view))

    # -- turns

    def request(
        self, number: int, question: Callable[[Any, int, int], None], answer: Callable[[Outcome], None]
    ) -> int:
        """Give a core a request: (core, now, request); `answer` is called with the outcome."""
        self.requests += 1
        request, node = self.requests, self.nodes[number]
        node.waiting[request] = answer
        self.tell(node, node.life, lambda core, now_ns: question(core, now_ns, request))
        return request

    def tell(self, node: Node, life: int, act: Callable[[Any, int], None]) -> None:
        """A stimulus for a core, if it still lives that life."""
        if node.alive and node.life == life:
            act(node.core, self.clock(node))
            self.touched(node)

    def touched(self, node: Node) -> None:
        """A stimulus was given: its turn ends."""
        self.end_turn(node)

    def end_turn(self, node: Node) -> None:
        core, disk = node.core, node.disk
        effects = core.take(self.clock(node))
        if disk.write(effects):
            self.after(
                self.random.between(*self.faults.sync), partial(self.sync, node, node.life, disk.written)
            )
        for send in effects.send:
            self.transmit(node.number, send.peer, send.message)
        for send in effects.send_durable:
            if disk.synced >= disk.written:
                self.transmit(node.number, send.peer, send.message)
            else:
                node.gated.append((disk.written, send.peer, send.message))
        self.carry_out(node, effects)
        for reply in effects.reply:
            answer = node.waiting.pop(reply.request, None)
            if answer is not None:
                answer(reply.outcome)
        core.check()

    def carry_out(self, node: Node, effects: Effects) -> None:
        """What only some cores ask for."""

    def sync(self, node: Node, life: int, written: int) -> None:
        disk = node.disk
        if node.life != life or disk.synced >= written:
            return
        disk.sync(written)
        ready = [gated for gated in node.gated if gated[0] <= written]
        node.gated = [gated for gated in node.gated if gated[0] > written]
        for _, peer, message in ready:
            self.transmit(node.number, peer, message)
        self.tell(node, life, lambda core, now_ns: core.persisted(now_ns, written))

    # -- network

    def transmit(self, sender: int, peer: int, message: Any) -> None:
        data = self.codec.encode(message)
        self.messages[type(message).__name__] += 1
        self.trace.append((self.now_ns, sender, peer, data))
        faults, random = self.faults, self.random
        copies = 2 if random.chance(faults.double) else 1
        for _ in range(copies):
            if random.chance(faults.loss):
                continue
            delay = faults.slow_delay if random.chance(faults.slow) else faults.delay
            self.after(random.between(*delay), partial(self.arrive, sender, peer, data))

    def arrive(self, sender: int, peer: int, data: bytes) -> None:
        node = self.nodes.get(peer)
        if node is not None and (sender, peer) not in self.cut:
            self.receive(peer, sender, self.codec.decode(data))

    def receive(self, number: int, sender: int, message: Any) -> None:
        node = self.nodes[number]
        self.tell(node, node.life, lambda core, now_ns: core.receive(now_ns, sender, message))

    def partition(self, *sides: Iterable[int]) -> None:
        """Only nodes of one side hear each other; no sides: heal."""
        side_of = {number: side for side, numbers in enumerate(sides) for number in numbers}
        self.cut = {(a, b) for a in side_of for b in side_of if side_of[a] != side_of[b]}

    def isolate(self, *numbers: int) -> None:
        """These reach nobody outside, and nobody reaches them."""
        self.partition(numbers, [number for number in self.nodes if number not in numbers])

    # -- time

    def after(self, delay_ns: int, do: Callable[[], object]) -> None:
        self.count += 1
        heapq.heappush(self.events, (self.now_ns + delay_ns, self.count, do))

    def due(self, node: Node) -> int:
        """When its core wants to be woken."""
        deadline_ns: int = node.core.deadline_ns
        if deadline_ns == NEVER:
            return NEVER
        wait_ns = max(deadline_ns - self.clock(node), 0)
        return self.now_ns - (-wait_ns * MILLION // (MILLION + node.rate_ppm))

    def step(self) -> None:
        """The next event: a message, a disk, a client, or a core's deadline."""
        alive = [(self.due(node), node.number) for node in self.nodes.values() if node.alive]
        due, number = min(alive, default=(NEVER, 0))
        if self.events and self.events[0][0] <= due:
            self.now_ns, _, do = heapq.heappop(self.events)
            do()
        elif due < NEVER:
            self.now_ns = due
            node = self.nodes[number]
            node.core.wake(self.clock(node))
            self.end_turn(node)

    def run(self, duration_ns: int, until: Callable[[], bool] = lambda: False) -> bool:
        """Let time pass; whether `until` came true."""
        end_ns = self.now_ns + duration_ns
        self.after(duration_ns, lambda: None)
        while self.now_ns < end_ns and not until():
            self.step()
        return until()
