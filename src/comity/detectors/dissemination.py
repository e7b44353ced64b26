"""Piggybacks membership updates on pings and acks (SWIM 4.1), each a bounded number of times."""

import functools
import math

import msgspec

from comity.detectors.detector import Status
from comity.detectors.messages import MAX_UPDATES, Update
from comity.replica import NodeId

MIN_UPDATE_BYTES = 5
"""The encoded size of the smallest possible update."""

_encode = msgspec.msgpack.Encoder().encode
_Key = tuple[NodeId, NodeId]
"""Identifies a buffered update: the member that it is about, and the node that observed it (its source)."""


@functools.lru_cache(maxsize=4096)
def times_to_send(retransmit: int, members: int) -> int:
    """Return how often each update is sent: ceil(retransmit * ln(members + 1)), which reaches all members
    with high probability (SWIM 4.1).
    """
    return max(1, math.ceil(round(retransmit * math.log(members + 1), 6)))


class BufferedUpdate:
    """A buffered update, with its encoded size and the number of times it was sent."""

    __slots__ = ("sent", "size", "update")

    def __init__(self, update: Update) -> None:
        self.update = update
        self.size = encoded_size(update)
        self.sent = 0


class UpdateBuffer:
    """The membership updates waiting to be gossiped, at most one per member and observing node (source).

    A newer update about a member replaces older ones. The least-sent updates go first.
    """

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self._items_by_send_count: list[dict[_Key, BufferedUpdate]] = [{}]
        """The updates that were sent 0, 1, 2, ... times, each in FIFO order."""
        self._items_by_member: dict[NodeId, dict[NodeId, BufferedUpdate]] = {}

    def __len__(self) -> int:
        return sum(len(row) for row in self._items_by_send_count)

    def add(self, update: Update) -> None:
        """Buffer an update, replacing earlier ones about its member.

        If it is a suspicion, other sources' suspicions of the same incarnation stay, as confirmations.
        """
        for source, item in list(self._items_by_member.get(update.node, {}).items()):
            held = item.update
            same = held.status == update.status == Status.SUSPECT
            if not same or held.incarnation != update.incarnation or source == update.source:
                self._discard(update.node, source)
        item = BufferedUpdate(update)
        self._items_by_send_count[0][update.node, update.source] = item
        self._items_by_member.setdefault(update.node, {})[update.source] = item

    def forget(self, node: NodeId) -> None:
        """Drop all updates about a member."""
        for source in list(self._items_by_member.get(node, ())):
            self._discard(node, source)

    def pick(self, first: tuple[Update, ...], times: int) -> tuple[Update, ...]:
        """Choose the updates for one message: those in `first`, then the least-sent ones, within `max_bytes`.

        A buffered update is dropped after it has been sent `times` times.
        """
        if not first and not self._items_by_member:
            return ()
        chosen = list(first)
        room = self.max_bytes - sum(encoded_size(update) for update in first)
        included = [(update.node, update.source) for update in first]
        moved: list[_Key] = []
        for row in self._items_by_send_count:
            if room < MIN_UPDATE_BYTES or len(chosen) >= MAX_UPDATES:
                break
            for key, item in row.items():
                if item.size <= room and key not in included:
                    chosen.append(item.update)
                    moved.append(key)
                    room -= item.size
                    if room < MIN_UPDATE_BYTES or len(chosen) >= MAX_UPDATES:
                        break
        for key in moved:
            self._count_send(key, times)
        return tuple(chosen)

    def _count_send(self, key: _Key, times: int) -> None:
        """Count one more send of a buffered update, and drop it once it has been sent `times` times."""
        item = self._items_by_member[key[0]][key[1]]
        del self._items_by_send_count[item.sent][key]
        item.sent += 1
        if item.sent < times:
            if item.sent == len(self._items_by_send_count):
                self._items_by_send_count.append({})
            self._items_by_send_count[item.sent][key] = item
        else:
            self._remove_from_member_index(*key)

    def _discard(self, node: NodeId, source: NodeId) -> None:
        del self._items_by_send_count[self._items_by_member[node][source].sent][node, source]
        self._remove_from_member_index(node, source)

    def _remove_from_member_index(self, node: NodeId, source: NodeId) -> None:
        items = self._items_by_member[node]
        del items[source]
        if not items:
            del self._items_by_member[node]

    def updates(self) -> tuple[Update, ...]:
        """Return all buffered updates, least-sent first."""
        return tuple(item.update for row in self._items_by_send_count for item in row.values())


def encoded_size(update: Update) -> int:
    """Return the encoded size of an update."""
    return len(_encode(update))
