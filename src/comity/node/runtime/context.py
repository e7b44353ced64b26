"""The context that a node lends its parts: time, numbers of requests, links to peers, notes and metrics."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from typing import TypeVar, cast

from comity.node.runtime.backup_buffer import BackupBuffer
from comity.node.runtime.config import HostConfig
from comity.node.runtime.dynamic_config import DynamicConfig
from comity.node.runtime.event_log import EventRecorder
from comity.node.runtime.latency import LatencyMonitor
from comity.node.runtime.metrics import Metrics
from comity.node.runtime.spans import Tracer
from comity.node.runtime.throttle import CatchUpThrottle
from comity.node.runtime.timers import TimerQueue
from comity.node.runtime.turn import EngineCall, Envelope
from comity.protocols.engine.contract import Engine, EngineError
from comity.replica import NodeId
from comity.store.change_feed import ChangeFeed

Result = TypeVar("Result")


class NodeContext:
    """The surroundings of every part of one node. Parts are given this, never the host."""

    def __init__(
        self, config: HostConfig, incarnation: int, format_version: int, note: Callable[..., None]
    ) -> None:
        self.node = config.node
        self.incarnation = incarnation
        """Which start of this node this is, counted from 1."""
        self.bounds = config.bounds
        self.format = format_version
        """In which this node writes, see `comity.formats.versions`."""
        self.version = 0
        """Of the catalogue that this node goes by."""
        self.metrics = Metrics()
        self.timers = TimerQueue()
        self.settings = DynamicConfig()
        """Those that may change while it runs."""
        self.spikes = LatencyMonitor(self.settings)
        self.changes = ChangeFeed()
        """What the logs of this node have done to keys, while somebody wants to know."""
        self.events = EventRecorder(config.node, self, note)
        self.note = self.events.note
        """Called with the name of an event and its fields."""
        self.now_ns = 0
        """Monotonic nanoseconds. `Host.at` sets both clocks before any other stimulus."""
        self.wall_ms = 0
        """Unix milliseconds: the system clock plus `clock_correction_ms`, see `comity.node.control.clock`."""
        self.clock_correction_ms = 0
        self.clock_unchecked = False
        """True while a new process waits for its peers' clocks. It writes no timestamp meanwhile."""
        self.began_ns = 0
        """When this node was started, by the same clock as `now_ns`."""
        self.moment = 0
        """Counts turns, and whatever else changes which commands are refused: in one moment many may come."""
        self.bootstrapping = False
        """Whether the driver holds client commands back until this new node has met the other members."""
        self.serving = False
        """Whether the log is open: before, nothing is promised."""
        self.fatal: str | None = None
        """Why this node must stop at once. The I/O driver checks it after every turn."""
        self.stopping = False
        self.refusing = False
        """Whether it stops, and has waited for its clients long enough."""
        self.stirred: dict[int, None] = {}
        """Keys of the keyspaces that have something to do this turn, in order."""
        self.barred: dict[int, None] | None = None
        """Those that wait at a barrier, while there is one."""
        self.tails = BackupBuffer(config.bounds.backup_bytes)
        self.undecided: dict[int, None] = {}
        """Groups led here that have voted on transactions, and have waited long for the outcome."""
        self.hindered = False
        """Whether a client of this node has met a locked key."""
        self.unlocked = False
        """Whether a group here has unlocked keys since somebody last looked who waits for some."""
        self.frames: dict[NodeId, list[Envelope]] = {}
        """Messages that leave for each peer at the end of this turn."""
        self.leisure = CatchUpThrottle()
        self.making_bytes = 0
        """Values and answers that commands on registers make now, in all keyspaces."""
        self._requests = 0
        self.begun: list[tuple[int, Callable[[], object]]] = []
        """Work that leaves with this turn, for other threads, by number."""
        self.tasks: dict[int, Callable[[], None]] = {}
        """What to call when that is done."""
        self._tasks = 0
        self.errands: list[EngineCall] = []
        """Calls of other engines that leave with this turn."""
        self._entropy = config.entropy or b"%d %d" % (config.node, incarnation)
        self._drawn = 0
        self.spans = Tracer(config.node, self, b"spans" + self._entropy)
        """The steps of requests that are traced."""

    @property
    def system_ms(self) -> int:
        """The uncorrected system clock, in Unix milliseconds."""
        return self.wall_ms - self.clock_correction_ms

    def fail(self, reason: str) -> None:
        """Stop this node, because continuing could lose or corrupt data."""
        self.fatal = reason

    def defect(self, error: Exception, **fields: object) -> None:
        """A command has shown a mistake of ours. The node goes on: whoever sends that may send it to all."""
        self.metrics.defects += 1
        self.note("a command failed by a defect of comity: please report this", exc_info=error, **fields)

    def request(self) -> int:
        """A number that no request of this node had since it started."""
        self._requests += 1
        return self._requests

    def work(self, work: Callable[[], object], then: Callable[[], None]) -> None:
        """Have something done that takes long and needs nothing of this node, in another thread; then call
        `then`, whatever became of it."""
        self._tasks += 1
        self.tasks[self._tasks] = then
        self.begun.append((self._tasks, work))

    def errand(
        self,
        url: str,
        call: Callable[[Engine], Result],
        done: Callable[[Result], None],
        failed: Callable[[EngineError], None],
    ) -> None:
        """Have the shell call another engine."""
        # One queue holds calls with different result types. The signature has matched `done` to `call`.
        self.errands.append(EngineCall(url, call, cast("Callable[[object], None]", done), failed))

    def draw(self, size: int) -> bytes:
        """So many bytes that nobody can guess, where this node was given some."""
        found = b""
        while len(found) < size:
            self._drawn += 1
            found += blake2b(b"%d" % self._drawn, key=self._entropy[:64]).digest()
        return found[:size]

    def send(self, peer: NodeId, group: int, kind: int, body: bytes | memoryview) -> None:
        """Put a message into this turn's frame to a peer."""
        frame = self.frames.get(peer)
        if frame is None:
            frame = self.frames[peer] = []
        frame.append((group, kind, body))
