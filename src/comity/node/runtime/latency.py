"""Latency spikes for the LATENCY command."""

from collections import deque

from comity.node.runtime.dynamic_config import DynamicConfig

MAX_SAMPLES = 160
"""The samples kept for each event, as in Redis."""
NEVER_NS = 1 << 62
COMMAND_EVENT = "command"
WAL_FSYNC_EVENT = "aof-fsync-always"
"""The name of the LATENCY event that Redis uses for an fsync of its log, and comity for a WAL write."""


class LatencyMonitor:
    """The data of the LATENCY command: for each event, its worst latency in each second that reached the
    threshold.
    """

    def __init__(self, settings: DynamicConfig) -> None:
        self.settings = settings
        self.events: dict[str, deque[tuple[int, int]]] = {}
        """The (Unix seconds, milliseconds) samples of each event, oldest first."""
        self.worst_ms: dict[str, int] = {}
        self.threshold_ns = NEVER_NS
        settings.watch(self._configure)

    def _configure(self) -> None:
        self.threshold_ns = self.settings.number("latency-monitor-threshold") * 1_000_000 or NEVER_NS

    def record(self, event: str, took_ns: int, wall_ms: int) -> None:
        """Record a latency sample if it reaches the threshold."""
        if took_ns < self.threshold_ns:
            return
        second, took_ms = wall_ms // 1000, took_ns // 1_000_000
        series = self.events.setdefault(event, deque(maxlen=MAX_SAMPLES))
        if series and series[-1][0] == second:
            took_ms = max(took_ms, series.pop()[1])
        series.append((second, took_ms))
        self.worst_ms[event] = max(self.worst_ms.get(event, 0), took_ms)

    def reset(self, events: list[str]) -> int:
        """Delete the samples of `events`, or of all events if it is empty. Return how many were reset."""
        found = [event for event in events or list(self.events) if event in self.events]
        for event in found:
            del self.events[event], self.worst_ms[event]
        return len(found)
