"""Keys that leave a group for another while they are written: what is left to be brought there.

All are brought once, in the order of their hashes, and again whenever they have changed since. What changes
is learned when it is flushed, for then it is handed over anyway: so nothing is done for it with each write.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice

from comity.store.context import CommandContext
from comity.store.layout import HASH_BYTES, Cell

LOOKED_AT = 4096
"""So many keys are looked at in one step, where few of them leave."""

MOST_BYTES = 1 << 20
"""Of values, in one step; the last of them may be longer."""

FLUSHES = 3
"""So many may wait to be looked at: each keeps what it has written in memory."""

MOST_AGAIN = 1_000_000
"""Keys that may be left to be handed out again, beside twice those that there are."""

Brought = list[tuple[bytes, Cell | None]]
"""Keys with what they hold now, None where they are no more."""


class MigrationCursor:
    """The keys of one group that begin with some prefix, on their way out."""

    def __init__(self, context: CommandContext, prefix: bytes) -> None:
        self.context = context
        self.prefix = prefix
        self.emptied = False
        """Whether all keys were deleted or replaced meanwhile, or too many changed: then there is no telling
        which are to be handed out."""
        self.forgotten: list[bytes] = []
        """Traces of clients that were forgotten meanwhile."""
        self.walked = False
        """Whether each was handed out once."""
        self._position = 0
        self._known = context.index
        """As of that entry of the log, all changes were learned."""
        self._gone: set[bytes] = set()
        """Keys that were handed out as gone since the last flush: of those it is not told when they went."""
        self._flushed: deque[Iterator[bytes]] = deque()
        self._again: dict[bytes, None] = {}

    def flushes(self) -> None:
        """What has changed is about to be flushed, and stays as it is."""
        self.forgotten += self.context.clients.forgotten.fresh()
        if self.emptied:
            return
        self._flushed.append(self._fresh(self.context.dirty, self._known, self._gone))
        self._gone = set()
        if len(self._flushed) <= FLUSHES:
            return
        # Nobody takes them, as long as a target is away.
        for fresh in self._flushed:
            self._again.update(dict.fromkeys([key for key in fresh if key.startswith(self.prefix)]))
        self._flushed.clear()
        if len(self._again) > MOST_AGAIN + 2 * self.context.keys:
            self.lose()

    def lose(self) -> None:
        """Keys have changed, and nobody knows which."""
        self.emptied = True
        self._flushed.clear()
        self._again.clear()

    def _fresh(self, dirty: dict[bytes, Cell], known: int, gone: set[bytes]) -> Iterator[bytes]:
        for key, cell in dirty.items():
            if cell[1] > known or (cell[0] is None and key not in gone):
                yield key

    def again(self, keys: Iterable[bytes]) -> None:
        """These have to be handed out once more."""
        self._again.update(dict.fromkeys(keys))

    def rewind(self) -> None:
        """All have to."""
        self.walked, self._position = False, 0

    def look(self) -> int:
        """Learn of all that has changed until now; how many keys that are."""
        fresh = self._fresh(self.context.dirty, self._known, self._gone)
        self._again.update(dict.fromkeys([key for key in fresh if key.startswith(self.prefix)]))
        self._known = self.context.index
        return len(self._again)

    def next(self, most: int) -> Brought:
        """Some of the keys that are left, at most so many, and fewer where they hold much. None are left once
        it has `walked` and `rests`."""
        found = self._changed(most)
        room = MOST_BYTES - _size_of(found)
        if not self.walked and len(found) < most and room > 0:
            found += self._walk(most - len(found), room)
        return found

    @property
    def rests(self) -> bool:
        """Whether nothing is known that has to be handed out again."""
        return not (self._again or self._flushed)

    def _changed(self, most: int) -> Brought:
        prefix = self.prefix
        while self._flushed and len(self._again) < most:
            looked = list(islice(self._flushed[0], LOOKED_AT))
            if not looked:
                self._flushed.popleft()
                continue
            self._again.update(dict.fromkeys([key for key in looked if key.startswith(prefix)]))
            if len(looked) == LOOKED_AT:
                break
        handed_out: Brought = []
        size = 0
        # Twice as many each time: nobody knows how large they are before they are read.
        while self._again and len(handed_out) < most and size < MOST_BYTES:
            keys = list(islice(self._again, min(len(handed_out) + 1, most - len(handed_out))))
            for key in keys:
                del self._again[key]
            if len(keys) > 1:
                self.context.prefetch(keys)
            some = [(key, self.context.cell(key)) for key in keys]
            size += _size_of(some)
            handed_out += some
        for key, cell in handed_out:
            (self._gone.add if cell is None else self._gone.discard)(key)
        return handed_out

    def _walk(self, most: int, room: int) -> Brought:
        found: Brought = []
        prefix, now_ms, last = self.prefix, self.context.now_ms, b""
        for looked, (place, cell) in enumerate(self.context.walk(self._position)):
            enough = len(found) >= most or looked >= LOOKED_AT or room <= 0
            if enough and place[:HASH_BYTES] != last:
                self._position = int.from_bytes(place[:HASH_BYTES], "big")
                return found
            last = place[:HASH_BYTES]
            if place.startswith(prefix, HASH_BYTES) and not 0 < cell[2] <= now_ms:
                found.append((place[HASH_BYTES:], cell))
                room -= _size_of(found[-1:])
                self._gone.discard(place[HASH_BYTES:])
        self.walked = True
        return found


def _size_of(found: Brought) -> int:
    """About how many bytes these keys hold."""
    held = [cell[0] for _, cell in found if cell is not None]
    return sum([len(data) if data.__class__ is bytes else data.weight for data in held if data is not None])
