"""Detection of hot keys and large keys from a sample of commands."""

from collections import Counter
from collections.abc import Callable, Sequence
from heapq import nlargest

from comity.formats.escaping import escape_truncated
from comity.node.clients.command_info import without_once
from comity.node.clients.connection import Connection
from comity.node.clients.own_traffic import sender_of
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages.core import HotKey
from comity.store.command_table import arity_fits, find, keys_of
from comity.store.state.probe_keys import is_probe_key
from comity.units import SECOND_NS

KEY_SAMPLE_INTERVAL = 251
"""The sampling interval for hot keys, in commands. It is prime to avoid aliasing with periodic workloads."""
MAX_COUNTED_KEYS = 100
"""The number of keys whose accesses are counted in one window."""
WINDOW_MS = 10_000
"""Accesses are counted in windows of this length. They follow the Unix time, so that nodes' rates compare."""
MIN_SAMPLES = 5
"""With fewer samples, a key may lead by chance."""
MIN_MAJORITY_SAMPLES = 3
"""`MIN_SAMPLES` for a key that has most of the samples."""
HOT_SHARE = 0.02
"""The fraction of the sampled commands that must access a key for it to be reported as hot."""
LARGE_KEY_BYTES = 64 << 10
"""The size from which a key is reported as large."""
LARGE_KEY_TTL_NS = 600 * SECOND_NS
"""How long a large key is reported after it was last sampled."""
MAX_REPORTED_KEYS = 10
"""The limit on reported hot keys, and separately on reported large keys."""
MAX_KEY_CHARACTERS = 200
"""The length to which reported keys are truncated."""

DatabaseKey = tuple[int, bytes]
"""The number of a database, and a key in it."""


class HotKeys:
    """The hot and large keys among the commands of one node's clients."""

    def __init__(self, context: NodeContext, key_size: Callable[[int, bytes], int]) -> None:
        self.key_size = key_size
        """Returns the approximate size of a key in bytes, or 0 if this node does not store the key."""
        self.context = context
        self.large_keys: dict[DatabaseKey, tuple[int, int]] = {}
        """The (size, time of the sample) of the largest keys."""
        self._counts: dict[DatabaseKey, int] = {}
        """The estimated number of sampled accesses to each key in the current window."""
        self._samples = 0
        """The number of commands sampled in the current window."""
        self._window = 0
        self._previous_window: tuple[dict[DatabaseKey, int], int] = ({}, 0)
        """The counts by key and the total number of samples in the previous window."""

    def sample(self, connection: Connection, commands: Sequence[list[bytes]]) -> None:
        """Count an access to the first key of each command. Measure only one key, because that is a read."""
        key = None
        for args in map(without_once, commands):
            command = find(args[0])
            if command is None or not command.first_key or not arity_fits(command, len(args)):
                continue
            keys = keys_of(command, args)
            if keys and not (is_probe_key(keys[0]) or sender_of(connection, args)):
                self._count(key := (connection.database, keys[0]))
        if key is not None:
            self._measure(key)

    def _count(self, key: DatabaseKey) -> None:
        self._rotate_window()
        self._samples += 1
        counts = self._counts
        if key in counts or len(counts) < MAX_COUNTED_KEYS:
            counts[key] = counts.get(key, 0) + 1
        else:
            # Space-Saving ("Efficient computation of frequent and top-k elements", Metwally et al., 2005):
            # the new key inherits the lowest count, so a frequent key is never missed.
            rarest = min(counts, key=counts.__getitem__)
            counts[key] = counts.pop(rarest) + 1

    def _measure(self, key: DatabaseKey) -> None:
        size = self.key_size(*key)
        if size >= LARGE_KEY_BYTES:
            self.large_keys[key] = size, self.context.now_ns
            if len(self.large_keys) > MAX_REPORTED_KEYS:
                del self.large_keys[min(self.large_keys, key=self.large_keys.__getitem__)]
        elif self.large_keys:
            self.large_keys.pop(key, None)

    def _rotate_window(self) -> None:
        """Start a new window if the current one is over. Keep the old counts only if they are recent."""
        window = self.context.wall_ms // WINDOW_MS
        if window != self._window:
            self._previous_window = (self._counts, self._samples) if window == self._window + 1 else ({}, 0)
            self._counts, self._samples, self._window = {}, 0, window

    def report(self) -> Sequence[HotKey]:
        """Return the hot keys of the previous and the current window, and the recently sampled large keys."""
        self._rotate_window()
        # Large keys age out. Reading them all to see whether they still exist would be too slow.
        oldest_ns = self.context.now_ns - LARGE_KEY_TTL_NS
        self.large_keys = {key: seen for key, seen in self.large_keys.items() if seen[1] >= oldest_ns}
        counts = Counter(self._previous_window[0]) + Counter(self._counts)
        seen = self._previous_window[1] + self._samples
        seconds = (WINDOW_MS + self.context.wall_ms % WINDOW_MS) / 1000
        hot = {key: count for key, count in counts.items() if _is_hot(count, seen)}
        chosen = dict.fromkeys((*nlargest(MAX_REPORTED_KEYS, hot, key=hot.__getitem__), *self.large_keys))
        return [
            HotKey(
                escape_truncated(key, MAX_KEY_CHARACTERS),
                round(hot.get((database, key), 0) / max(1, seen), 3),
                self.large_keys.get((database, key), (0, 0))[0],
                database,
                round(hot.get((database, key), 0) * KEY_SAMPLE_INTERVAL / seconds, 1),
            )
            for database, key in chosen
        ]


def _is_hot(count: int, samples: int) -> bool:
    return count >= (MIN_MAJORITY_SAMPLES if 2 * count > samples else max(HOT_SHARE * samples, MIN_SAMPLES))
