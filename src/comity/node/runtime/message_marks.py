"""Marks on the Pub/Sub messages of a transaction with CLIENT ONCE, by which each is delivered once.

A retry cannot know whether the first attempt has published: its node may have failed right after the commit.
So every attempt publishes, and the subscribers' nodes drop the messages that they have delivered before.
"""

from collections import OrderedDict
from collections.abc import Iterable

from xxhash import xxh3_64_digest

from comity.store.limits import ReplicatedLimits
from comity.store.sessions.receipts import digest_of

MAX_TRANSACTIONS = 100_000
"""How many transactions a node remembers. The client that has been silent longest is forgotten first."""
_PER_CLIENT = ReplicatedLimits().client_answers
_CLIENT_BYTES, _POSITION_BYTES = 8, 4


class MarkedCommand(list[bytes]):
    """The PUBLISH or SPUBLISH at `position` in the transaction that `transaction_mark` has identified."""

    def __init__(self, args: list[bytes], transaction: bytes, position: int) -> None:
        super().__init__(args)
        self.mark = transaction + position.to_bytes(_POSITION_BYTES, "big")


def transaction_mark(client: bytes, sequence: bytes, commands: Iterable[list[bytes]]) -> bytes:
    """Identify a transaction. Its commands count, since no shard checks the ID of one without keys."""
    sent = [[args[0].upper(), *args[1:]] for args in commands]
    return xxh3_64_digest(client) + digest_of([[sequence], *sent])


class DeliveredMarks:
    """The marked messages that this node has delivered. Those of one transaction arrive in order."""

    def __init__(self) -> None:
        self._last_positions: OrderedDict[bytes, dict[bytes, bytes]] = OrderedDict()
        """The position of the last delivered message, by client and transaction."""
        self._count = 0

    def has(self, mark: bytes) -> bool:
        """Return whether a message has been delivered."""
        client, transaction, position = _split(mark)
        return position <= self._last_positions.get(client, {}).get(transaction, b"")

    def add(self, mark: bytes) -> None:
        """Record the delivery of a message."""
        client, transaction, position = _split(mark)
        positions = self._last_positions.setdefault(client, {})
        self._last_positions.move_to_end(client)
        self._count += transaction not in positions
        positions[transaction] = position
        if len(positions) > _PER_CLIENT:
            del positions[next(iter(positions))]
            self._count -= 1
        if self._count > MAX_TRANSACTIONS:
            self._count -= len(self._last_positions.popitem(last=False)[1])


def _split(mark: bytes) -> tuple[bytes, bytes, bytes]:
    return mark[:_CLIENT_BYTES], mark[_CLIENT_BYTES:-_POSITION_BYTES], mark[-_POSITION_BYTES:]
