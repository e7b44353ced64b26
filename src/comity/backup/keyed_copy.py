"""Backs up a leaderless keyspace: replicas report the changed keys, which are then read like any client's.

A periodic scan of all keys makes older packs obsolete.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice

from comity.backup.format import Base, KeyedValues, Packer
from comity.backup.node_client import Nodes, alike
from comity.node.runtime.backup_messages import MOST_KEYS, Changed, Group, Read, ScanKeys, Values, Walked
from comity.replica import LINEARIZABLE

MOST_WANTED = 1_000_000
MOST_RECENT = MOST_WANTED // 4
RECENT_S = 10.0
"""A write that one replica has reported may reach its quorum this much later: twice the request deadline."""
KEY_BYTES = 1024
"""The cost of reading one key for rate limiting, expressed in snapshot bytes."""


@dataclass(slots=True)
class Renewal:
    """A scan of all keys in progress. `position` is the next key hash, or None at the end."""

    first: int
    position: bytes | None = bytes(8)


class RegisterCopy:
    """The backup state of one leaderless group.

    `exact` is True if every write acknowledged before the last `follow` has been packed.
    """

    position = (0, 0)

    def __init__(self, number: int, nodes: Nodes, packer: Packer) -> None:
        self.number, self.nodes, self.packer = number, nodes, packer
        self.base: Base | None = None
        self.renewal: Renewal | None = None
        self.exact = False
        self._asked: Counter[str] = Counter()
        self._holders: list[str] = []
        self._needed = 1
        """The number of replicas that must respond to include a majority of every key's replicas."""
        self._forgetful: set[str] = set()
        """Replicas that have lost their list of changed keys since enough replicas last responded."""
        self._reader = ""
        self._wanted: dict[bytes, None] = {}
        self.answered: set[str] = set()
        """The replicas that responded to the last `follow`."""
        self._known: set[str] = set()
        """The responding replicas whose list of changed keys was complete."""
        self._last: set[bytes] = set()
        """The keys reported to the last `follow`."""
        self._recent: deque[tuple[float, set[bytes]]] = deque()
        """The keys reported to each recent `follow`, with its time."""

    def follow(self, group: Group, holders: Sequence[str], until_s: float) -> None:
        """Pack the keys that have changed. `holders` has the replicas' addresses, longest-serving first."""
        self._asked.update(holders)
        told = self.nodes.ask(
            {at: Changed(self.number, self._asked[at]) for at in holders}, list[bytes] | None
        )
        self._forgetful.update(at for at, keys in told.items() if keys is None)
        known = told.keys() - self._forgetful
        self.answered = set(told)
        self._want({key for keys in told.values() for key in keys or ()}, known, len(group.nodes))
        self._needed = len(group.nodes) - (min(group.holders, len(group.nodes)) - 1) // 2
        self._holders = list(told) if len(told) >= self._needed else []
        if self._holders:
            self._forgetful.clear()
        if (self._holders and len(known) < self._needed) or len(self._wanted) > MOST_WANTED:
            self.base, self.renewal, self._wanted = None, Renewal(self.packer.fresh()), {}
        if told and (self._reader not in told or len(known) < len(told)):
            self._reader = self._reader if self._reader in told else next(iter(told))
            # Earlier reads may have been stale, or completed by a replica that has lost its list of changes.
            if group.level != LINEARIZABLE or len(known) < len(told):
                self.renewal = Renewal(self.packer.fresh())
        while self._holders and self._wanted and self._read() and self.nodes.now_s() < until_s:
            pass
        if self.renewal is not None and self.renewal.position is None and not self._wanted:
            self.base, self.renewal = Base(self.renewal.first), None
        self.exact = self.base is not None and bool(self._holders) and not self._wanted

    def _want(self, reported: set[bytes], known: set[str], holders: int) -> None:
        """Queue the reported keys, and the recent ones whose last change may never be reported.

        Holder A accepts a write and reports the key. The backup reads the old value from B and C. Then B
        accepts, the write is acknowledged, and B fails before it reports. A and C are a majority and have
        nothing to report, so the key has to be read again unprompted.
        """
        now_s, recent = self.nodes.now_s(), self._recent
        if self._known - known:
            again = [keys for _, keys in recent]
        else:  # A holder that this process cannot reach may still serve its peers.
            again = [self._last] if len(known) < holders else []
        for keys in (reported, *again):
            self._wanted.update(dict.fromkeys(sorted(keys)))
        self._known, self._last = known, reported
        if reported:
            recent.append((now_s, reported))
        while recent and (
            recent[0][0] < now_s - RECENT_S or sum(len(keys) for _, keys in recent) > MOST_RECENT
        ):
            recent.popleft()

    def _read(self) -> int:
        request = Read(self.number, list(islice(self._wanted, MOST_KEYS)))
        values: Values = self.nodes.ask({self._reader: request}, Values).get(self._reader, {})
        if not values:
            others = [at for at in self._holders if at < self._reader]
            self._reader, self._holders = max(others or self._holders), []
            return 0
        size = sum([len(word) for commands in values.values() for args in commands for word in args])
        self.packer.add(KeyedValues(self.number, values), size)
        for key in values:
            self._wanted.pop(key, None)
        return size + KEY_BYTES * len(values)

    def renew(self) -> None:
        """Schedule a scan of all keys."""
        self.renewal = self.renewal or Renewal(self.packer.fresh())

    @property
    def renews(self) -> bool:
        """Whether `step` can continue a scan of all keys."""
        return self.renewal is not None and self.renewal.position is not None and bool(self._holders)

    def step(self) -> int:
        """Continue the scan, and return the cost of this step in bytes."""
        if self._wanted:
            return self._read()
        assert self.renewal is not None
        request = ScanKeys(self.number, self.renewal.position or bytes(8))
        told: list[Walked] = list(self.nodes.ask(alike(self._holders, request), Walked).values())
        if len(told) < self._needed:
            self._holders = []
            return 0
        end = self.renewal.position = min((end for _, end in told if end is not None), default=None)
        self._wanted = {key: None for keys, _ in told for place, key in keys if end is None or place < end}
        return KEY_BYTES
