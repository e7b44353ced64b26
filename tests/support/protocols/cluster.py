"""A cluster of protocol cores in virtual time, with a seeded unreliable network and disks.

Messages are encoded and decoded, and may be lost, duplicated, delayed or reordered. A crashed node keeps only
durable state. Clocks differ between nodes. Each core's invariants are checked after every turn.
"""

import heapq
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, ClassVar

from comity.replica import NEVER, Codec, CoreContext, Effects, Member, Members, Outcome, SeededRng, View

MS = 1_000_000
SECOND = 1000 * MS
EPOCH_MS = 1_700_000_000_000
MILLION = 1_000_000


@dataclass
class Faults:
    """Per-message fault probabilities, and ranges of network delay and fsync latency in nanoseconds."""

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
    """The latest view delivered to this node."""
    core: Any = None
    incarnation: int = 0
    alive: bool = False
    turn_scheduled: bool = False
    """Whether the end of this node's turn is already scheduled."""
    ahead_ns: int = 0
    rate_ppm: int = 0
    """The offset and drift rate of the node's monotonic clock."""
    clock_ms: int = 0
    """The offset of the node's wall clock."""
    gated: list[tuple[int, int, Any]] = field(default_factory=list)
    """Messages waiting for an fsync, as (required write count, peer, message)."""
    waiting: dict[int, Callable[[Outcome], None]] = field(default_factory=dict)


class Cluster[C]:
    """One replication group. `latest` is the newest view issued by the metadata group."""

    codec: ClassVar[Codec]
    make: ClassVar[Callable[..., Any]]
    """The core's constructor."""
    default_options: ClassVar[Any]
    """The options used when a test passes none."""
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
        self.options = options or self.default_options
        self.faults = faults or self.faults
        self.now_ns = SECOND
        self.events: list[tuple[int, int, Callable[[], object]]] = []
        self.count = 0
        self.cut: set[tuple[int, int]] = set()
        self.trace: list[tuple[int, int, int, bytes]] = []
        """(time, sender, receiver, bytes) of every message sent."""
        self.messages: Counter[str] = Counter()
        """The number of messages sent, by type name."""
        self.requests = 0
        self.latest = view or View(1, numbers)
        self.nodes: dict[int, Node] = {}
        for number in numbers:
            self.add(number)

    # -- nodes

    def empty_disk(self) -> Any:
        raise NotImplementedError

    def build(self, node: Node, context: CoreContext) -> C:
        """Build a core from the node's disk."""
        raise NotImplementedError

    def add(self, number: int) -> None:
        """Add and start a node with an empty disk."""
        node = self.nodes[number] = Node(number, self.empty_disk(), self.latest)
        self.set_clocks(node)
        self.restart(number)

    def set_clocks(self, node: Node) -> None:
        """Set the node's clock offset and drift; subclasses override this."""

    def restart(self, number: int) -> None:
        node = self.nodes[number]
        if not node.alive:
            node.core = self.build(node, self.context(node))
            node.alive = True
            self.start(number)

    def start(self, number: int) -> None:
        node = self.nodes[number]
        node.core.start(self.clock(node))
        self.end_turn(node)

    def context(self, node: Node) -> CoreContext:
        number, incarnation = node.number, node.incarnation
        return CoreContext(
            node=number,
            group="test",
            members=Members(voters=(), known=tuple(Member(node, f"host{node}:1") for node in range(1, 10))),
            stream=lambda label: SeededRng(self.seed, f"{number} {incarnation} {label}"),
            note=lambda *_, **__: None,
            view=self.view_at_start(number),
            wall_ms=lambda: EPOCH_MS + self.now_ns // MS + node.clock_ms,
        )

    def view_at_start(self, number: int) -> View:
        """Return the view that a node knows when it starts."""
        return self.latest

    def crash(self, number: int, keep: int = 0) -> None:
        """Crash a node. The first `keep` unsynced writes still reach its disk."""
        node = self.nodes[number]
        if node.alive:
            node.alive = node.turn_scheduled = False
            node.incarnation += 1
            node.gated.clear()
            node.disk = node.disk.after_crash(keep)

    def clock(self, node: Node) -> int:
        return self.now_ns + node.ahead_ns + (self.now_ns - SECOND) * node.rate_ppm // MILLION

    def __getitem__(self, number: int) -> C:
        assert self.nodes[number].alive, f"node {number} is down"
        core: C = self.nodes[number].core
        return core

    def up(self) -> list[int]:
        return [number for number, node in self.nodes.items() if node.alive]

    # -- views

    def issue_view(self, view: View, but: tuple[int, ...] = ()) -> None:
        """Deliver a new view at once to every running node except those in `but`."""
        self.latest = view
        for number in self.nodes:
            if number not in but:
                self.deliver_view(number, view)

    def issue_view_with_delays(self, view: View, slowest_ns: int = 0, but: tuple[int, ...] = ()) -> None:
        """Deliver a new view to each node after a random delay of up to `slowest_ns`."""
        self.latest = view
        for number in self.nodes:
            delay_ns = self.random.below(slowest_ns + 1)
            if self.random.chance(0.5):
                delay_ns //= 20
            if number not in but:
                self.after(delay_ns, partial(self.deliver_view, number, view))

    def deliver_view(self, number: int, view: View) -> None:
        node = self.nodes[number]
        node.view = max(node.view, view, key=lambda view: view.epoch)
        self.notify(node, node.incarnation, lambda core, now_ns: core.view(now_ns, view))

    # -- turns

    def request(
        self, number: int, question: Callable[[Any, int, int], None], answer: Callable[[Outcome], None]
    ) -> int:
        """Call `question(core, now_ns, request)` and return the request ID. `answer` receives the outcome."""
        self.requests += 1
        request, node = self.requests, self.nodes[number]
        node.waiting[request] = answer
        self.notify(node, node.incarnation, lambda core, now_ns: question(core, now_ns, request))
        return request

    def notify(self, node: Node, incarnation: int, act: Callable[[Any, int], None]) -> None:
        """Call `act` on the node's core, unless the node has crashed since the given incarnation."""
        if node.alive and node.incarnation == incarnation:
            act(node.core, self.clock(node))
            self.on_input(node)

    def on_input(self, node: Node) -> None:
        """End the node's turn after an input event."""
        self.end_turn(node)

    def end_turn(self, node: Node) -> None:
        core, disk = node.core, node.disk
        effects = core.take(self.clock(node))
        if disk.write(effects):
            self.schedule_sync(node)
        for send in effects.send:
            self.transmit(node.number, send.peer, send.message)
        for send in effects.send_durable:
            if disk.synced >= disk.written:
                self.transmit(node.number, send.peer, send.message)
            else:
                node.gated.append((disk.written, send.peer, send.message))
        self.execute_effects(node, effects)
        for reply in effects.reply:
            answer = node.waiting.pop(reply.request, None)
            if answer is not None:
                answer(reply.outcome)
        core.check()

    def execute_effects(self, node: Node, effects: Effects) -> None:
        """Execute protocol-specific effects; subclasses override this."""

    def schedule_sync(self, node: Node) -> None:
        incarnation, written = node.incarnation, node.disk.written

        def finish() -> None:
            if node.incarnation == incarnation and node.disk.synced < written:
                self.make_durable(node, written)

        self.after(self.random.between(*self.faults.sync), finish)

    def make_durable(self, node: Node, written: int) -> None:
        """Sync the node's first `written` writes, and send the messages that waited for them."""
        node.disk.sync(written)
        ready = [gated for gated in node.gated if gated[0] <= written]
        node.gated = [gated for gated in node.gated if gated[0] > written]
        for _, peer, message in ready:
            self.transmit(node.number, peer, message)
        self.notify(node, node.incarnation, lambda core, now_ns: core.persisted(now_ns, written))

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
        self.notify(node, node.incarnation, lambda core, now_ns: core.receive(now_ns, sender, message))

    def partition(self, *sides: Iterable[int]) -> None:
        """Allow messages only within each side. With no arguments, heal the partition."""
        side_of = {number: side for side, numbers in enumerate(sides) for number in numbers}
        self.cut = {(a, b) for a in side_of for b in side_of if side_of[a] != side_of[b]}

    def isolate(self, *numbers: int) -> None:
        """Partition these nodes from all others."""
        self.partition(numbers, [number for number in self.nodes if number not in numbers])

    # -- time

    def after(self, delay_ns: int, do: Callable[[], object]) -> None:
        self.count += 1
        heapq.heappush(self.events, (self.now_ns + delay_ns, self.count, do))

    def due(self, node: Node) -> int:
        """Return the core's next deadline in cluster time."""
        deadline_ns: int = node.core.deadline_ns
        if deadline_ns == NEVER:
            return NEVER
        if node.rate_ppm:
            wait_ns = -((self.clock(node) - deadline_ns) * MILLION // (MILLION + node.rate_ppm))
        else:
            wait_ns = deadline_ns - node.ahead_ns - self.now_ns
        return self.now_ns + wait_ns if wait_ns > 0 else self.now_ns

    def step(self) -> None:
        """Run the next event: a message, an fsync, a client action or a core's timer."""
        due, number = NEVER, 0
        for node in self.nodes.values():
            if node.alive and (at := self.due(node)) <= due and (at < due or node.number < number):
                due, number = at, node.number
        if self.events and self.events[0][0] <= due:
            self.now_ns, _, do = heapq.heappop(self.events)
            do()
        elif due < NEVER:
            self.now_ns = due
            node = self.nodes[number]
            node.core.wake(self.clock(node))
            self.end_turn(node)

    def run(self, duration_ns: int, until: Callable[[], bool] = lambda: False) -> bool:
        """Advance time by up to `duration_ns`; return whether `until` became true."""
        end_ns = self.now_ns + duration_ns
        self.after(duration_ns, lambda: None)
        while self.now_ns < end_ns and not until():
            self.step()
        return until()
