"""Lets a node that keeps losing conflicts ask the others to pause, without any message between them.

The loser names its keys and a duration in one row. A node that sees a new request makes a few more commits on
those keys, and then leaves them alone for that long. Nothing has to be released, so the loser may crash. No
guarantee depends on the row.
"""

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import NamedTuple
from zlib import crc32

import msgspec

from comity.protocols.engine.batches import Command
from comity.protocols.engine.contract import ABSENT, ANY, Commit, Row
from comity.units import MILLISECOND_NS

PAUSE_REQUEST = b"q"
"""The key of the row."""
LOSSES_BEFORE_REQUEST = 3
MIN_PAUSE_MS, MAX_PAUSE_MS = 40, 1000
COMMITS_BETWEEN_PAUSES = 4
MAX_RENEWALS = 64
"""A busy loser repeats its request in this many commits, before it tries to do without."""
MEMORY_MS = 3000
"""How long a loss, or another node's request, counts."""
MAX_KEYS = 4096
EVERY_KEY = b""
"""Stands for all keys, on which a transaction depends if it lists them."""


class Request(msgspec.Struct, array_like=True):
    """The content of the row."""

    pause_ms: int = 0
    key_hashes: list[int] = []
    sent_ms: int = 0
    """Only tells requests apart, because clocks may differ."""
    has_won: bool = False
    """Whether it was written by a commit on those keys."""


def _row_of(request: Request) -> Row:
    return Row(PAUSE_REQUEST, msgspec.msgpack.encode(request), ANY)


def _names_any(key_hashes: set[int], keys: Iterable[bytes]) -> bool:
    return crc32(EVERY_KEY) in key_hashes or not key_hashes.isdisjoint(map(crc32, keys))


class _Losses(NamedTuple):
    """The conflicts on a key since this node's last success there."""

    number: int
    first_ms: int
    last_ms: int


class Fairness:
    """One node's requests for a pause in one group, and its pauses for others."""

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._losses: dict[bytes, _Losses] = {}
        self._sent, self._renewals = Request(), 0
        self._version: int | None = None
        """The last known version of the row."""
        self._asked_keys: set[int] = set()
        self._asked_pause_ms = self._asked_at_ms = self._commits = 0
        self._paused_keys: set[int] = set()
        self.resume_ns = 0
        """The end of the latest pause."""

    # -- asking

    def on_lost(self, keys: Iterable[bytes]) -> Row | None:
        """Count a conflict. Return the row to write if it is time to ask for a pause."""
        now_ms, starved = self._wall_ms(), dict[int, int]()
        if len(self._losses) > MAX_KEYS:
            self._losses.clear()
        for key in list(dict.fromkeys(keys))[:MAX_KEYS]:
            losses = self._losses.get(key)
            if losses is None or not 0 <= now_ms - losses.last_ms < MEMORY_MS:
                losses = _Losses(0, now_ms, now_ms)
            losses = self._losses[key] = _Losses(losses.number + 1, losses.first_ms, now_ms)
            if losses.number >= LOSSES_BEFORE_REQUEST:
                starved[crc32(key)] = now_ms - losses.first_ms
        pause_ms = min(2 * max(starved.values(), default=0), MAX_PAUSE_MS)
        # A renewal does not count, because its commit may be the one that has failed.
        has_asked = not self._sent.has_won and 0 <= now_ms - self._sent.sent_ms < self._sent.pause_ms // 2
        if pause_ms < MIN_PAUSE_MS or has_asked:
            return None
        self._sent, self._renewals = Request(pause_ms, list(starved), now_ms), MAX_RENEWALS
        return _row_of(self._sent)

    def forget_losses(self, keys: Iterable[bytes]) -> None:
        """Note that the commands which have lost on these keys no longer wait."""
        if self._losses:
            for key in keys:
                self._losses.pop(key, None)

    def added_to(self, commit: Commit, keys: Collection[bytes], has_read: bool) -> Commit:
        """Return a commit that renews this node's request, if it still uses the keys without a break. Unless
        the batch `has_read`, the commit also fails on a new request, which would otherwise stay unseen.
        """
        if not has_read:
            commit = commit._replace(versions={**commit.versions, PAUSE_REQUEST: self._version or ABSENT})
        sent = self._sent
        if not self._renewals or set(map(crc32, keys)).isdisjoint(sent.key_hashes):
            return commit
        if not self._losses.keys().isdisjoint(keys) and self._renewals == MAX_RENEWALS:
            # A single write needs no further pause.
            return commit._replace(rows=[*commit.rows, _row_of(Request(has_won=True))])
        now_ms = self._wall_ms()
        if not 0 <= (interval_ms := now_ms - sent.sent_ms) <= 2 * sent.pause_ms:
            self._renewals = 0
            return commit
        self._renewals -= 1
        pause_ms = min((sent.pause_ms + COMMITS_BETWEEN_PAUSES * interval_ms) // 2, MAX_PAUSE_MS)
        self._sent = Request(min(pause_ms, sent.pause_ms), sent.key_hashes, now_ms, has_won=True)
        return commit._replace(rows=[*commit.rows, _row_of(self._sent)])

    def on_stored(self, commit: Commit, version: int) -> None:
        """Note the version that a commit has given to its rows."""
        if self._sent.key_hashes and any(row.place == PAUSE_REQUEST for row in commit.rows):
            self._version = version

    # -- pausing

    def on_read(self, row: Row) -> None:
        """Note a new request. The first that this node sees may be of any age, and does not count."""
        known, self._version = self._version, row.version
        if known in (None, row.version) or row.value is None:
            return
        with suppress(msgspec.MsgspecError):
            if (request := msgspec.msgpack.decode(row.value, type=Request)) != self._sent:
                self._asked_keys, self._asked_at_ms = set(request.key_hashes), self._wall_ms()
                self._asked_pause_ms = min(request.pause_ms, MAX_PAUSE_MS)
                if request.has_won:  # Nodes that take turns anyway need no pause.
                    self._commits = 0

    def on_won(self, keys: Collection[bytes]) -> None:
        """Count a commit."""
        self.forget_losses(keys)
        if self._asked_keys and not 0 <= self._wall_ms() - self._asked_at_ms < MEMORY_MS:
            self._asked_keys = set()
        if self._asked_keys and _names_any(self._asked_keys, keys):
            self._commits += 1

    def tick(self, now_ns: int) -> None:
        """End or start a pause."""
        if now_ns < self.resume_ns:
            return
        self._paused_keys.clear()
        if self._commits >= COMMITS_BETWEEN_PAUSES:
            self._paused_keys, self._asked_keys = self._asked_keys, set()
            self._commits = self._renewals = 0
            self.resume_ns = now_ns + self._asked_pause_ms * MILLISECOND_NS

    def is_paused(self, command: Command) -> bool:
        """Return whether a command has to wait until `resume_ns`."""
        keys = self._paused_keys
        return bool(keys) and command.writes and _names_any(keys, command.keys)
