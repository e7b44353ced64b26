"""The simulated network: links that delay, drop, duplicate and reorder frames, and can be partitioned."""

import math
from collections.abc import Callable, Sequence
from typing import Protocol

from comity.node.runtime.turn import Envelope
from comity.replica import SeededRng
from comity.simulator.runtime.event_loop import EventLoop
from comity.simulator.runtime.recorded_choices import Timing
from comity.simulator.settings import Delay, DelayKind, Settings
from comity.units import MICROSECOND_NS, MILLISECOND_NS, SECOND_NS

LINK_TIMEOUT_NS = 2_000 * MILLISECOND_NS
"""How long a connection stays up when no traffic gets through, as in the real server."""

REDIAL_NS = 30 * MILLISECOND_NS
"""Minimum interval between connection attempts."""

REORDER_NS = 20 * MILLISECOND_NS
"""Maximum extra delay of a reordered frame."""

LOST = -1
"""The arrival time passed to `Network.on_frame` for a dropped frame."""


class Machine(Protocol):
    """The interface through which the network notifies a node."""

    number: int
    generation: int
    """Counts the node's starts and crashes. Events addressed to an earlier value are dropped."""
    listening: bool

    @property
    def directory(self) -> str:
        """The name of the node's data directory; "" in cases without a lost disk."""

    @property
    def start_count(self) -> int:
        """The start count in the node's handshakes."""

    def frame_arrived(self, generation: int, source: int, envelopes: Sequence[Envelope]) -> None:
        """Handle a frame from a peer."""

    def link_made(self, generation: int, peer: int) -> None:
        """Handle the outgoing connection to `peer` being established."""

    def link_lost(self, generation: int, peer: int, refused: bool) -> None:
        """Handle the loss of the outgoing connection to `peer`."""

    def on_handshake(self, generation: int, peer: int, start_count: int, directory: str = "") -> None:
        """Handle the handshake of an incoming connection from `peer`."""

    def progress_for(self, peer: int) -> int | None:
        """Return the progress that the node shows in its handshake with `peer`, or None if it is down."""

    def handshake_rejection(self, peer: int, start_count: int, directory: str) -> str:
        """Return why the node rejects a connection from `peer` with that data directory, or "" to
        accept it.
        """

    def link_refused(self, peer: int, reason: str) -> None:
        """Handle `peer` rejecting this node's connection."""


class Link:
    """A one-way link between two nodes, and the state of the connection over it."""

    __slots__ = (
        "cuts",
        "dialled",
        "drained_ns",
        "generation",
        "last_arrival_ns",
        "latency_ns",
        "slowdown_factor",
        "source",
        "stream",
        "target",
        "up",
        "wanted",
    )

    def __init__(self, source: int, target: int, latency_ns: int, stream: SeededRng) -> None:
        self.source = source
        self.target = target
        self.latency_ns = latency_ns
        self.stream = stream
        self.up = False
        """Whether the connection is established. It can stay so for a while after the link is cut."""
        self.wanted = False
        """Whether the source node has the target among its peers, and so keeps reconnecting."""
        self.dialled = False
        """Whether a connection attempt is scheduled."""
        self.cuts = 0
        """The number of active faults that cut this link."""
        self.slowdown_factor = 1
        self.generation = 0
        """Grows with each close and each scheduled connection attempt, so that older timers are ignored."""
        self.drained_ns = 0
        """When the last byte that is queued on a link of limited bandwidth will have left."""
        self.last_arrival_ns = 0
        """The arrival time of the last frame that was not reordered. Later ones that keep their order wait
        for it.
        """


class Network:
    """All links between the nodes of one simulation.

    A cut link drops every frame, and its connection times out only later, as with TCP. A crashed peer is
    noticed at once if its reset can get through.
    """

    def __init__(self, world: EventLoop, settings: Settings, seed: int) -> None:
        self.world = world
        self.settings = settings
        self.loss = settings.loss
        self.duplicate = settings.duplicate
        self.reorder = settings.reorder
        self.processes: dict[int, Machine] = {}
        self.links: dict[tuple[int, int], Link] = {}
        self.sent_frames = 0
        self.lost_frames = 0
        self.duplicated_frames = 0
        self.on_frame: Callable[[int, int, int, int, Sequence[Envelope]], None] | None = None
        """If set, called with (source, target, send time, arrival time or `LOST`, envelopes) for each frame
        sent on an established connection, and again for a duplicate.
        """
        self.check_sampled_frame: Callable[[list[Envelope]], None] | None = None
        """If set, called with about one frame in 64."""
        self.damage: Callable[[Envelope], Envelope] | None = None
        """If set, it may change each message that is sent."""
        self.timing: Timing | None = None
        """Records or replays timing choices; None if the run does neither."""
        self._seed = seed
        self._jitter_ns = settings.jitter_us * MICROSECOND_NS

    def add(self, process: Machine) -> None:
        """Add a node, with links to and from every existing node."""
        number = process.number
        for other in self.processes:
            for pair in ((number, other), (other, number)):
                stream = SeededRng(self._seed, f"link {pair[0]} {pair[1]}")
                self.links[pair] = Link(*pair, self._latency_ns(pair, stream), stream)
        self.processes[number] = process

    def _latency_ns(self, pair: tuple[int, int], stream: SeededRng) -> int:
        table = self.settings.latencies_us
        if table:
            return table[pair[0] - 1][pair[1] - 1] * MICROSECOND_NS
        base = self.settings.latency_us * MICROSECOND_NS
        return base + stream.below(base // 2 + 1)

    def use_timing(self, timing: Timing) -> None:
        """Record or replay timing choices with `timing` from now on."""
        self.timing = timing
        if timing.steady:
            self.loss = self.duplicate = self.reorder = 0.0

    def _min_latency_ns(self, link: Link) -> int:
        return link.latency_ns if self.settings.latencies_us else self.settings.latency_us * MICROSECOND_NS

    def _duration_ns(self, kind: DelayKind, link: Link, least_ns: int, more_ns: int) -> int:
        """Return `least_ns + more_ns`, unless `timing` dictates another duration."""
        if self.timing is None:
            return least_ns + more_ns
        return self.timing.duration_ns(kind, link.source, link.target, least_ns, least_ns + more_ns)

    # -- frames

    def send(self, source: int, target: int, envelopes: list[Envelope]) -> None:
        """Send a frame, which may be dropped, delayed, reordered or duplicated."""
        link = self.links.get((source, target))
        self.sent_frames += 1
        if link is None or not link.up:
            self.lost_frames += 1
            return
        stream, timing = link.stream, self.timing
        scripted = timing.find_delay("delay", source, target, envelopes) if timing and not link.cuts else None
        if link.cuts or (self.loss and stream.unit() < self.loss) or (scripted and scripted.kind == "loss"):
            self.lost_frames += 1
            if timing and not link.cuts:
                timing.record("loss", source, target, 0)
            if self.on_frame is not None:
                self.on_frame(source, target, self.world.now_ns, LOST, envelopes)
            return
        if self.damage is not None:
            envelopes = list(map(self.damage, envelopes))
        if self.check_sampled_frame is not None and self.sent_frames & 63 == 0:
            self.check_sampled_frame(envelopes)
        self._deliver(link, envelopes, scripted, "delay")
        scripted = timing.find_delay("duplicate", source, target, envelopes) if timing else None
        if scripted or (self.duplicate and stream.unit() < self.duplicate):
            self.duplicated_frames += 1
            self._deliver(link, envelopes, scripted, "duplicate")

    def _deliver(
        self, link: Link, envelopes: list[Envelope], scripted: Delay | None, kind: DelayKind
    ) -> None:
        """Schedule a frame's arrival. `scripted` is the case's `Delay` for it, if any."""
        world, stream, timing = self.world, link.stream, self.timing
        if timing and timing.steady:
            delay = self._min_latency_ns(link)
        else:
            delay = link.latency_ns + int(-math.log(1.0 - stream.unit()) * self._jitter_ns)
        arrival = self._transmit(link, envelopes) + delay * link.slowdown_factor
        overtaken = self.reorder and stream.unit() < self.reorder
        if overtaken:
            arrival += stream.below(REORDER_NS)
        if timing and scripted:
            arrival, overtaken = max(arrival, timing.until_ns(scripted)), scripted.kind != "delay"
        if not overtaken:
            arrival = link.last_arrival_ns = max(arrival, link.last_arrival_ns)
        if timing:
            timing.record(
                "reorder" if overtaken and kind == "delay" else kind, link.source, link.target, arrival
            )
        if self.on_frame is not None:
            self.on_frame(link.source, link.target, world.now_ns, arrival, envelopes)
        target = self.processes[link.target]
        world.at(arrival, target.frame_arrived, target.generation, link.source, envelopes)

    def _transmit(self, link: Link, envelopes: list[Envelope]) -> int:
        """Queue a frame on a link, and return when its last byte leaves. The queue has no limit."""
        hardware, now_ns = self.settings.hardware, self.world.now_ns
        if hardware is None or not hardware.link_bytes_per_s:
            return now_ns
        size = sum(len(body) for _, _, body in envelopes)
        duration_ns = size * SECOND_NS // hardware.link_bytes_per_s[link.source - 1][link.target - 1]
        link.drained_ns = max(link.drained_ns, now_ns) + duration_ns
        return link.drained_ns

    # -- connections

    def set_peers(self, source: int, targets: Sequence[int]) -> None:
        """Make `source` connect to the nodes in `targets`, and disconnect from all others."""
        for (origin, target), link in self.links.items():
            if origin != source:
                continue
            wanted = target in targets
            if wanted and not link.wanted:
                link.wanted = True
                self._redial(link, 0, link.stream.below(5 * MILLISECOND_NS))
            elif not wanted and link.wanted:
                link.wanted = False
                self._close_connection(link)

    def process_died(self, number: int) -> None:
        """Close a crashed node's connections, as its kernel would."""
        for (source, target), link in self.links.items():
            if source == number:
                link.wanted = False
                self._close_connection(link)
            elif target == number and link.up:
                self._close_connection(link)
                if link.cuts or self.links[target, source].cuts:
                    self.world.after(
                        LINK_TIMEOUT_NS,
                        self.processes[source].link_lost,
                        self._generation(source),
                        target,
                        False,
                    )
                    self._redial(link, LINK_TIMEOUT_NS)
                else:
                    self.world.after(
                        link.latency_ns,
                        self.processes[source].link_lost,
                        self._generation(source),
                        target,
                        True,
                    )
                    self._redial(link, REDIAL_NS)

    def _generation(self, number: int) -> int:
        return self.processes[number].generation

    def _close_connection(self, link: Link) -> None:
        link.up = False
        link.dialled = False
        link.generation += 1

    def _redial(self, link: Link, least_ns: int, more_ns: int = 0) -> None:
        link.generation += 1
        link.dialled = True
        more_ns += link.stream.below(REDIAL_NS // 2)
        delay_ns = self._duration_ns("dial", link, least_ns + link.latency_ns, more_ns)
        self.world.after(delay_ns, self._dial, link, link.generation)

    def _dial(self, link: Link, generation: int) -> None:
        if generation != link.generation or not link.wanted or link.up:
            return
        source = self.processes[link.source]
        target = self.processes[link.target]
        if link.cuts or self.links[link.target, link.source].cuts:
            self._redial(link, REDIAL_NS)
        elif not target.listening:
            source.link_lost(source.generation, link.target, True)
            self._redial(link, REDIAL_NS)
        elif source.directory and (
            reason := target.handshake_rejection(link.source, source.start_count, source.directory)
        ):
            source.link_refused(link.target, reason)
            self._redial(link, REDIAL_NS)
        else:
            link.up = True
            link.dialled = False
            source.link_made(source.generation, link.target)
            target.on_handshake(target.generation, link.source, source.start_count, source.directory)

    # -- faults

    def cut(self, source: int, target: int) -> None:
        """Cut the link from `source` to `target`. Cuts nest: each needs its own `reconnect`."""
        link = self.links[source, target]
        link.cuts += 1
        for broken in (link, self.links[target, source]):
            if broken.up:
                self.world.after(
                    self._duration_ns(
                        "time-out", broken, LINK_TIMEOUT_NS, broken.stream.below(LINK_TIMEOUT_NS // 4)
                    ),
                    self._time_out,
                    broken,
                    broken.generation,
                )

    def reconnect(self, source: int, target: int) -> None:
        """Undo one `cut` of a link."""
        link = self.links[source, target]
        link.cuts = max(0, link.cuts - 1)

    def _time_out(self, link: Link, generation: int) -> None:
        reverse = self.links[link.target, link.source]
        if generation != link.generation or not link.up or not (link.cuts or reverse.cuts):
            return
        self.reset(link)

    def reset(self, link: Link) -> None:
        """Break a link's connection, if it has one. Its source notices at once, and connects again."""
        if not link.up:
            return
        self._close_connection(link)
        source = self.processes[link.source]
        source.link_lost(source.generation, link.target, False)
        self._redial(link, REDIAL_NS)

    def partition(self, side: Sequence[int]) -> Callable[[], None]:
        """Partition the nodes in `side` from the rest. Return a function that undoes it."""
        others = [node for node in self.processes if node not in side]
        return self.cut_all([pair for a in side for b in others for pair in ((a, b), (b, a))])

    def cut_all(self, pairs: Sequence[tuple[int, int]]) -> Callable[[], None]:
        """Cut the given (source, target) links. Return a function that undoes it."""
        for pair in pairs:
            self.cut(*pair)

        def reconnect() -> None:
            for pair in pairs:
                self.reconnect(*pair)

        return reconnect

    def heal(self) -> None:
        """End all network faults: cuts, slow links, damage, loss, duplication and reordering."""
        self.damage = None
        self.loss = self.duplicate = self.reorder = 0.0
        for link in self.links.values():
            link.cuts = 0
            link.slowdown_factor = 1
