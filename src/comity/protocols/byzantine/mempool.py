"""Requests waiting for a block, queued per source replica so that no source can starve another."""

from collections import OrderedDict
from collections.abc import Iterable
from itertools import chain, zip_longest

from comity.protocols.byzantine import signatures
from comity.protocols.byzantine.charter import MAX_CHARTER_BYTES, Charter
from comity.protocols.byzantine.messages import (
    AMENDMENT,
    BARRIER,
    BATCHES,
    MAX_BLOCK_REQUESTS,
    ORDER,
    Request,
)
from comity.replica import NodeId

MAX_QUEUED_BLOCKS = 4
"""The capacity of each source's queue, in blocks."""
MAX_PAYLOAD_BYTES = {BARRIER: 0, AMENDMENT: MAX_CHARTER_BYTES}
"""The payload size limit by request kind. Other kinds may fill a whole block."""
MAX_DECIDED_DIGESTS = 4096
"""The number of decided digests kept to filter duplicates. The state machine deduplicates the rest."""
TRANSFER_NS_PER_BYTE = 2000
"""The time allowed for a request to cross two slow links: by itself, and then in a block."""


def is_allowed(charter: Charter, request: Request) -> bool:
    """Return True if `charter` authorizes the request's signer, kind and size."""
    if len(request.payload) > MAX_PAYLOAD_BYTES.get(request.kind, charter.options.block_bytes):
        return False
    if request.kind == ORDER:
        return request.key in charter.clients.values()
    replica = charter.replicas.get(request.node)
    return replica is not None and replica.key == request.key and (replica.open or request.kind != BATCHES)


class Mempool:
    """A replica's verified requests that are not yet decided, by source and digest."""

    def __init__(self, block_bytes: int) -> None:
        self.block_bytes = block_bytes
        self.queues: dict[NodeId, dict[bytes, Request]] = {}
        self.decided_digests: OrderedDict[bytes, None] = OrderedDict()

    def __bool__(self) -> bool:
        return any(self.queues.values())

    def transfer_ns(self) -> int:
        """Return how long the requests of the next block may take to reach all replicas."""
        size = sum(len(request.payload) for queue in self.queues.values() for request in queue.values())
        return min(size, self.block_bytes) * TRANSFER_NS_PER_BYTE

    def is_valid(self, charter: Charter, digest: bytes, request: Request) -> bool:
        """Return True if `request` is authorized and validly signed, so that it may be in a block."""
        return is_allowed(charter, request) and (
            any(queue.get(digest) == request for queue in self.queues.values())
            or signatures.is_signed(request.key, digest, request.signature)
        )

    def add(self, source: NodeId, digest: bytes, request: Request) -> bool:
        """Queue a request unless it is already decided. Return False if the source's queue is full."""
        queue = self.queues.setdefault(source, {})
        size = sum([len(each.payload) for each in queue.values()])
        if (
            len(queue) >= MAX_QUEUED_BLOCKS * MAX_BLOCK_REQUESTS
            or size >= MAX_QUEUED_BLOCKS * self.block_bytes
        ):
            return False
        if digest not in self.decided_digests:
            queue[digest] = request
        return True

    def select_block_requests(self) -> list[Request]:
        """Select the requests for a block, round-robin across sources, and rotate the first source."""
        chosen: dict[bytes, Request] = {}
        room = self.block_bytes
        rows = zip_longest(*[queue.items() for queue in self.queues.values()])
        for digest, request in filter(None, chain.from_iterable(rows)):
            if digest not in chosen and len(request.payload) <= room and len(chosen) < MAX_BLOCK_REQUESTS:
                chosen[digest] = request
                room -= len(request.payload)
        if self.queues:
            first = next(iter(self.queues))
            self.queues[first] = self.queues.pop(first)
        return list(chosen.values())

    def remove(self, digests: Iterable[bytes]) -> None:
        """Remove decided requests, and remember their digests."""
        for digest in digests:
            self.decided_digests[digest] = None
            if len(self.decided_digests) > MAX_DECIDED_DIGESTS:
                self.decided_digests.popitem(last=False)
            for queue in self.queues.values():
                queue.pop(digest, None)

    def drop_unauthorized(self, charter: Charter) -> None:
        """Drop the requests that a new charter does not authorize."""
        self.queues = {
            source: {digest: request for digest, request in queue.items() if is_allowed(charter, request)}
            for source, queue in self.queues.items()
        }
