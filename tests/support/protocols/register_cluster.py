"""A test cluster for leaderless protocols, which replicate each key separately."""

from collections.abc import Callable, Iterator
from typing import Any, ClassVar

from sortedcontainers import SortedDict
from tests.support.protocols import cluster
from tests.support.protocols.cluster import SECOND, Node
from xxhash import xxh3_64_intdigest

from comity.replica import CoreContext, Effects, KeyedCore, KeyOperation, Outcome, Refused, Unknown


class MemoryCells:
    """In-memory replica storage. Reads see `content`; only `durable` survives a crash."""

    full = False

    def __init__(self, durable: dict[bytes, bytes] | None = None) -> None:
        self.durable = dict(durable or {})
        self.content = SortedDict({(xxh3_64_intdigest(key), key): cell for key, cell in self.durable.items()})
        self.turn: list[tuple[bytes, bytes | None]] = []
        self.unsynced: list[list[tuple[bytes, bytes | None]]] = []
        self.written = self.synced = 0
        """The number of turns written and synced."""

    def get(self, key: bytes) -> bytes | None:
        found: bytes | None = self.content.get((xxh3_64_intdigest(key), key))
        return found

    def put(self, key: bytes, value: bytes | None) -> None:
        place = (xxh3_64_intdigest(key), key)
        if value is None:
            self.content.pop(place, None)
        else:
            self.content[place] = value
        self.turn.append((key, value))

    def walk(self, position: int = 0) -> Iterator[tuple[int, bytes, bytes]]:
        size = len(self.content)
        for place in self.content.irange((position, b"")):
            yield *place, self.content[place]
            assert len(self.content) == size, "put while walking"

    def __len__(self) -> int:
        return len(self.content)

    def client_keys(self) -> list[bytes]:
        return [key[1:] for _, key, _ in self.walk() if key[:1] == b"k"]

    def write(self, effects: Effects) -> bool:
        """Close the current turn's write batch; return whether it was non-empty."""
        assert not effects.write
        if self.turn:
            self.unsynced.append(self.turn)
            self.turn = []
            self.written += 1
            return True
        return False

    def sync(self, written: int) -> None:
        """Make the first `written` turns durable."""
        while self.synced < written:
            for key, value in self.unsynced.pop(0):
                if value is None:
                    self.durable.pop(key, None)
                else:
                    self.durable[key] = value
            self.synced += 1

    def after_crash(self, keep: int) -> MemoryCells:
        """Return the storage after a crash in which the first `keep` unsynced turns reached the disk."""
        self.sync(min(self.synced + keep, self.written))
        return MemoryCells(self.durable)


class Cluster[C: KeyedCore](cluster.Cluster[C]):
    """One leaderless replication group."""

    semantics: ClassVar[Any]
    empty_disk = MemoryCells

    def build(self, node: Node, context: CoreContext) -> C:
        made: C = self.make(context, self.options, node.disk, self.semantics)
        return made

    def crash(self, number: int, keep: int = 0) -> None:
        """Crash a node and complete its pending requests with an unknown outcome."""
        super().crash(number, keep)
        waiting = self.nodes[number].waiting
        for request in list(waiting):
            waiting.pop(request)(Unknown("the node crashed"))

    def submit(
        self,
        number: int,
        operation: KeyOperation,
        answer: Callable[[Outcome], None],
        timeout_ns: int = SECOND,
    ) -> None:
        """Submit an operation and pass its outcome to `answer`. The request is abandoned after
        `timeout_ns`.
        """
        node = self.nodes[number]
        if not node.alive:
            answer(Refused("the node is down"))
            return
        request, incarnation = self.requests + 1, node.incarnation

        def expire() -> None:
            if node.incarnation == incarnation and request in node.waiting:
                outcome = node.core.abandon(self.clock(node), request)
                node.waiting.pop(request)(outcome)
                self.on_input(node)

        self.after(timeout_ns, expire)
        self.request(number, lambda core, now_ns, request: core.execute(now_ns, request, operation), answer)

    def answered(self, ask: Callable[[Callable[[Outcome], None]], None]) -> Outcome:
        """Start a request with `ask`, run until it completes, and return the outcome."""
        found: list[Outcome] = []
        ask(found.append)
        while not found:
            self.step()
        return found[0]
