"""Tracks recent key accesses for LRU and LFU eviction.

The log index of a key's last write is part of its record. Reads change no replicated state, so each replica
remembers them here, in memory. Keys are kept as 64-bit hashes, whatever their length.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import repeat
from math import isqrt

from xxhash import xxh3_64_intdigest

from comity.formats.resp import integer
from comity.store.cache_pool import CachePool
from comity.store.command_table import INTERNAL, TABLE, arity_fits, keys_of
from comity.store.commands.excerpts import FETCH
from comity.store.commands.migration import READ_KEYS
from comity.store.commands.objects import FREQUENCY_NOT_TRACKED, IDLE_TIME_NOT_TRACKED
from comity.store.commands.transactions import decode_exec
from comity.store.commands.two_phase import PREPARE, decode_prepare
from comity.store.compat import replies
from comity.store.engines.layout import Cell
from comity.store.state.key_versions import INDEX_MASK

MIN_GENERATION_KEYS = 1000
"""The number of distinct keys that a generation holds in a small shard. Otherwise it is half of all keys."""
TRACKED_KEY_BYTES = 200
"""The memory of one key in one generation."""
MAX_REPORTED_KEYS = 20_000
"""The limit on `AccessTracker.unreported`. Reads of further keys count only on this replica."""
MAX_TIME_MARKS = 512
"""The number of moments whose time is remembered. Beyond it, the older ones are thinned out."""

_UNTRACKED_REPLIES = {
    b"IDLETIME": (replies.error(IDLE_TIME_NOT_TRACKED), replies.ZERO),
    b"FREQ": (replies.error(FREQUENCY_NOT_TRACKED),),
}
"""What the handler of OBJECT replies for an existing key, depending on the format."""

INSPECTING = frozenset(b"EXISTS TYPE TTL PTTL EXPIRETIME PEXPIRETIME OBJECT MEMORY WATCH".split())
"""The commands that do not count as a use of a key, as in Redis."""
_REPLACING = b"SET SETEX PSETEX MSET DEL UNLINK".split()
"""The commands whose keys need no tracking. A cache that is being filled would forget its reads otherwise."""
_COUNTED_COMMANDS = {
    name: command
    for name, command in {**TABLE, FETCH: INTERNAL[FETCH], READ_KEYS: INTERNAL[READ_KEYS]}.items()
    if command.first_key and name not in (*INSPECTING, *_REPLACING)
}

Moment = tuple[int, int]
"""A log index, and a counter that orders the accesses at that index."""
_NEVER: Moment = (0, 0)


def used_keys(commands: Iterable[list[bytes]]) -> Iterator[bytes]:
    """Yield the keys that commands use, including those of nested commands. The effects of a script have
    none, because its keys are counted where it runs.
    """
    for args in commands:
        if not args or args[0] in _REPLACING:
            continue
        for each in (args,) if args[0] in _COUNTED_COMMANDS else _unwrapped(args):
            command = _COUNTED_COMMANDS.get(each[0].upper()) if each else None
            if command is not None and arity_fits(command, len(each)):
                yield from keys_of(command, each)


def asks_for_usage(args: list[bytes]) -> bool:
    """Return whether a command is OBJECT IDLETIME or OBJECT FREQ."""
    return len(args) == 3 and args[0].upper() == b"OBJECT" and args[1].upper() in _UNTRACKED_REPLIES


def _unwrapped(args: list[bytes]) -> list[list[bytes]]:
    """Return the commands inside a logged CLIENT ONCE, EXEC or prepare request, or else the command."""
    if args and args[0].upper() == b"CLIENT":
        args = args[4:]
    name = args[0].upper() if args else b""
    if name == b"EXEC":
        return decode_exec(args)[1]
    if name == PREPARE and arity_fits(INTERNAL[PREPARE], len(args)) and (prepared := decode_prepare(args)):
        return prepared[2]
    return [args]


class AccessTracker:
    """Access counts and last accesses per key, for the current period and the one before it. A new period
    (generation) starts when enough distinct keys have been used, and the oldest one is then dropped.

    `key_count` returns the number of keys in the shard, and `applied` the replica's log index.
    `on_unreported` is called when `unreported` stops being empty. A full `pool` ends periods early.
    `now_s` returns the seconds of a monotonic clock.
    """

    def __init__(
        self,
        key_count: Callable[[], int],
        applied: Callable[[], int],
        on_unreported: Callable[[], None],
        pool: CachePool | None = None,
        now_s: Callable[[], int] = int,
    ) -> None:
        self.is_lfu = False
        """Whether keys are evicted by frequency."""
        self._now_s = now_s
        self._marks: list[tuple[Moment, int]] = []
        """For each second with accesses or writes, its last moment and its time. Oldest first."""
        self._older_end = self._forgotten_end = _NEVER
        """The last moment of the previous period, and of those that have been dropped."""
        self._pool, self.rotated_at = pool, 0
        self._key_count = key_count
        self._applied = applied
        self._on_unreported = on_unreported
        self.unreported: Counter[int] = Counter()
        """The accesses that the other replicas have not seen, by key hash. The node sends and clears them."""
        self._recent_counts: Counter[int] = Counter()
        self._older_counts: Counter[int] = Counter()
        self._recent_moments: dict[int, Moment] = {}
        self._older_moments: dict[int, Moment] = {}
        self._sequence = 0

    def record_local(self, keys: Iterable[bytes]) -> None:
        """Count accesses that only this replica sees."""
        if not (hashes := list(map(xxh3_64_intdigest, keys))):
            return
        if not self.unreported:
            self._on_unreported()
        self.unreported.update(hashes[: MAX_REPORTED_KEYS - len(self.unreported)])
        self.record(hashes)

    def record_logged(self, commands: Iterable[list[bytes]]) -> None:
        """Count the accesses of commands that every replica executes."""
        if hashes := list(map(xxh3_64_intdigest, used_keys(commands))):
            self.record(hashes)

    def record(self, hashes: list[int] | dict[int, int]) -> None:
        """Count one access for each key hash of a list, or the counts that another replica has reported."""
        self._sequence += 1
        self._recent_counts.update(hashes)
        self._recent_moments.update(dict.fromkeys(hashes, self.mark_time()))
        size = len(self._recent_moments)
        if size > MIN_GENERATION_KEYS and size > self._key_count() // 2:
            self.rotate()
        elif self._pool is not None:
            self._pool.charge(TRACKED_KEY_BYTES * len(hashes))

    def mark_time(self) -> Moment:
        """Remember the time of the current moment, and return that moment."""
        marks, moment, now_s = self._marks, (self._applied(), self._sequence), self._now_s()
        if marks and marks[-1][1] == now_s:
            marks.pop()
        marks.append((moment, now_s))
        if len(marks) > MAX_TIME_MARKS:
            kept = [marks.pop()]
            for mark in reversed(marks):  # The gaps grow with age, so the relative error is bounded.
                if 16 * (kept[-1][1] - mark[1]) >= now_s - mark[1]:
                    kept.append(mark)
            self._marks = kept[::-1]
        return moment

    def idle_seconds(self, key: bytes, written: int) -> int:
        """Return a lower bound on the time since a key was used. `written` is the index of its last write."""
        used = max(next(self.lru_ranks([key], [written])), self._forgotten_end)
        at = bisect_left(self._marks, (used,))
        return self._now_s() - self._marks[at][1] if at < len(self._marks) else 0

    def frequency(self, key: bytes) -> int:
        """Return a key's access count on about the scale of Redis's counter, which ends at 255."""
        count, _ = next(self.lfu_ranks([key], [0]))
        return min(255, 6 + isqrt(count // 10)) if count else 0

    def record_reads(
        self, commands: Sequence[list[bytes]], answers: list[bytes], cell: Callable[[bytes], Cell | None]
    ) -> None:
        """Count the accesses of reads that bypass the log, and correct their `answers` to OBJECT IDLETIME and
        FREQ. The handler of OBJECT does not, because log entries and stored votes run it on every replica.
        """
        start = 0
        for at, (args, answer) in enumerate(zip(commands, answers, strict=False)):
            if len(args) == 3 and asks_for_usage(args):
                self.record_local(used_keys(commands[start:at]))
                start, answers[at] = at, self.usage_reply(args, answer, cell)
        self.record_local(used_keys(commands[start:]))

    def usage_reply(self, args: list[bytes], answer: bytes, cell: Callable[[bytes], Cell | None]) -> bytes:
        """Return the reply to a command that `asks_for_usage`, given its handler's `answer`."""
        if answer in _UNTRACKED_REPLIES[subcommand := args[1].upper()]:
            if subcommand == b"IDLETIME" and (found := cell(args[2])) is not None:
                return integer(self.idle_seconds(args[2], found[1] & INDEX_MASK))
            if self.is_lfu and subcommand == b"FREQ":
                return integer(self.frequency(args[2]))
        return answer

    def generation_bytes(self) -> tuple[int, int]:
        """Return the memory of the current period, and of the one before it."""
        return TRACKED_KEY_BYTES * len(self._recent_moments), TRACKED_KEY_BYTES * len(self._older_moments)

    def rotate(self) -> None:
        """Start a new period."""
        self._forgotten_end, self._older_end = self._older_end, self._marks[-1][0] if self._marks else _NEVER
        self._older_counts, self._recent_counts = self._recent_counts, Counter()
        self._older_moments, self._recent_moments = self._recent_moments, {}
        if self._pool is not None:
            self.rotated_at = self._pool.next_rotation()

    def drop_cold(self) -> None:
        """Forget the previous period."""
        self._forgotten_end = self._older_end
        self._older_counts, self._older_moments = Counter(), {}

    def lru_ranks(self, keys: Iterable[bytes], written: Iterable[int]) -> Iterator[Moment]:
        """Yield sort keys that put the least recently used key first. `written` has the index of each key's
        last write.
        """
        hashes = list(map(xxh3_64_intdigest, keys))
        used = map(self._recent_moments.get, hashes, map(self._older_moments.get, hashes, repeat(_NEVER)))
        return map(max, zip(written, repeat(0)), used)

    def lfu_ranks(self, keys: Iterable[bytes], written: Iterable[int]) -> Iterator[tuple[int, int]]:
        """Yield sort keys that put the least frequently used key first."""
        recent, older = self._recent_counts.get, self._older_counts.get
        counts = [2 * recent(hashed, 0) + older(hashed, 0) for hashed in map(xxh3_64_intdigest, keys)]
        return zip(counts, written, strict=False)
