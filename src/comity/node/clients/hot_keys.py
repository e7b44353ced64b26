"""Detection of hot keys and large keys from a sample of commands."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from heapq import nlargest

from comity.node.clients.connection import CommandGroup
from comity.node.runtime.config import SECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import HotKey
from comity.store.command_table import keys_of

MOST_KEYS = 100
"""The number of keys whose accesses are counted in one window."""
WINDOW_NS = 10 * SECOND_NS
LEAST_SEEN = 5
"""The number of samples below which a key is never reported as hot."""
HOT = 0.02
"""The fraction of sampled commands at which a key is hot."""
LARGE_BYTES = 64 << 10
FORGOTTEN_NS = 600 * SECOND_NS
"""How long a large key is reported after it was last sampled."""
MOST_TOLD = 10
SHOWN = 200
"""The length to which reported keys are truncated."""


class HotKeys:
    """The hot and large keys among the commands of one node's clients."""

    def __init__(self, context: NodeContext, key_size: Callable[[bytes], int]) -> None:
        self.key_size = key_size
        """Returns the approximate size of a key in bytes, or 0 if this node does not store the key."""
        self.context = context
        self.large: dict[bytes, tuple[int, int]] = {}
        """The (size, time of the sample) of the largest keys."""
        self._counts: dict[bytes, int] = {}
        self._seen = 0
        self._began_ns = 0
        self._last: tuple[dict[bytes, int], int] = ({}, 0)
        """The counts by key and the total number of samples in the previous window."""

    def look(self, run: CommandGroup) -> None:
        """Sample the first key of a request."""
        if not run.route.first_key or not run.commands:
            return
        keys = keys_of(run.route.command, run.commands[0])
        if not keys:
            return
        key = keys[0]
        self._turn_over()
        self._seen += 1
        counts = self._counts
        if key in counts or len(counts) < MOST_KEYS:
            counts[key] = counts.get(key, 0) + 1
        else:
            # Space-Saving ("Efficient computation of frequent and top-k elements", Metwally et al., 2005):
            # the new key inherits the lowest count, so a frequent key is never missed.
            rarest = min(counts, key=counts.__getitem__)
            counts[key] = counts.pop(rarest) + 1
        size = self.key_size(key)
        if size >= LARGE_BYTES:
            self.large[key] = size, self.context.now_ns
            if len(self.large) > MOST_TOLD:
                del self.large[min(self.large, key=self.large.__getitem__)]
        elif self.large:
            self.large.pop(key, None)

    def _turn_over(self) -> None:
        now_ns = self.context.now_ns
        if now_ns - self._began_ns >= WINDOW_NS:
            fresh = now_ns - self._began_ns < 2 * WINDOW_NS
            self._last = (self._counts, self._seen) if fresh else ({}, 0)
            self._counts, self._seen, self._began_ns = {}, 0, now_ns

    def told(self) -> Sequence[HotKey]:
        """Return the hot keys of the previous window, and the recently sampled large keys."""
        self._turn_over()
        # Large keys age out. Reading them all to see whether they still exist would be too slow.
        oldest_ns = self.context.now_ns - FORGOTTEN_NS
        self.large = {key: seen for key, seen in self.large.items() if seen[1] >= oldest_ns}
        counts, seen = self._last
        hot = {key: count / seen for key, count in counts.items() if count >= max(HOT * seen, LEAST_SEEN)}
        chosen = dict.fromkeys((*nlargest(MOST_TOLD, hot, key=hot.__getitem__), *self.large))
        return [
            HotKey(
                key[:SHOWN].decode("utf-8", "backslashreplace")[:SHOWN],
                round(hot.get(key, 0.0), 3),
                self.large.get(key, (0, 0))[0],
            )
            for key in chosen
        ]
