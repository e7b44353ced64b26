"""Signed orders at one replica: checked together off the loop, given to the core, answered with a signature.

Every replica carries out every order, so it may know the answer before its client has asked here.
"""

from __future__ import annotations

from collections import OrderedDict

from comity.formats import resp
from comity.node.clients.connection import CommandGroup
from comity.node.clients.manager import ClientManager
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import INDETERMINATE, OVERLOADED
from comity.protocols.byzantine import ByzantineCore, signatures
from comity.protocols.byzantine.client import SIGNED_REQUEST, SignedReply, SignedRequest
from comity.protocols.byzantine.messages import BLOCK_REQUESTS, Request, read
from comity.store.batch_dedup import FIRST_SESSION_ORIGIN
from comity.store.batches import Batch

KEPT_BYTES, ANSWER_BYTES = 64 << 20, 1024
"""Answers that are kept for who asks late; what one takes beside its replies."""
MOST_UNCHECKED = 4 * BLOCK_REQUESTS
FORGED = b"-NOPERM this order is not signed by a client of the charter in force: see comity charter show\r\n"


def batch_of(request: Request) -> Batch | None:
    """An order as the state machine takes it; None where it is none."""
    order: SignedRequest | None = read(SIGNED_REQUEST, request.payload)
    if order is None:
        return None
    session = int.from_bytes(signatures.digest_of(request.key, request.nonce), "big") % FIRST_SESSION_ORIGIN
    return Batch(
        FIRST_SESSION_ORIGIN + session, 0, order.sequence, order.seen, 0, order.protocol, order.commands
    )


class SignedRequests:
    """Those for one keyspace. key: under which its turns are planned."""

    def __init__(self, context: NodeContext, clients: ClientManager, core: ByzantineCore, key: int) -> None:
        self.context, self.clients, self.core, self.key = context, clients, core, key
        self.unchecked: list[tuple[CommandGroup, Request]] = []
        self.checking = False
        self.waiting: dict[bytes, list[CommandGroup]] = {}
        """By the digest of the request, the oldest first."""
        self.kept: OrderedDict[bytes, SignedReply] = OrderedDict()
        self.kept_bytes = 0
        self._replies: dict[bytes, bytes] = {}
        """Those of them that were asked for, signed: once, for a liar may ask again and again."""

    def take(self, run: CommandGroup, request: Request) -> None:
        """A client has sent one."""
        size = sum([len(each.payload) for _, each in self.unchecked])
        if len(self.unchecked) >= MOST_UNCHECKED or size > KEPT_BYTES:
            self.clients.deliver_error([run], OVERLOADED)
            return
        self.unchecked.append((run, request))
        self.context.stirred[self.key] = None

    def check(self) -> None:
        """Have the signatures of all that came checked in another thread; what comes meanwhile is next."""
        if self.checking or not self.unchecked:
            return
        taken, self.unchecked, self.checking = self.unchecked, [], True
        genuine: dict[int, bytes] = {}

        def work() -> None:
            for at, (_, request) in enumerate(taken):
                digest = request.digest(self.core.identity)
                if signatures.is_signed(request.key, digest, request.signature):
                    genuine[at] = digest

        def then() -> None:
            self.checking = False
            self.context.stirred[self.key] = None
            for at, (run, request) in enumerate(taken):
                if reply := self._begin(run, request, genuine[at]) if at in genuine else FORGED:
                    self.clients.deliver([run], [reply])
                if at not in genuine:
                    self.clients.close(run.connection)

        self.context.work(work, then)

    def _begin(self, run: CommandGroup, request: Request, digest: bytes) -> bytes | None:
        """The reply, where it is known already."""
        batch = batch_of(request)
        if batch is None:
            return b"-ERR malformed order\r\n"
        if not batch.sequence:  # Who has greeted is no stranger, whoever the users are.
            bounds, connection = self.context.bounds, run.connection
            connection.parser.limit(bounds.request_bytes, bounds.request_arguments, unauthenticated=False)
            self.clients.silence.end(connection.number)
            return resp.OK
        if digest in self.kept:
            return self._reply(self.kept[digest])
        if not self.core.submit(digest, request):
            return OVERLOADED
        run.commands = [run.commands[0][:2]]  # The core has the order once, however many wait for it.
        self.waiting.setdefault(digest, []).append(run)
        return None

    def done(self, request: Request, height: int, replies: list[bytes] | None) -> None:
        """One was applied. Where it is in the log twice, the first time counts."""
        digest = request.digest(self.core.identity)
        if digest in self.kept:
            return
        testimony = self.kept[digest] = SignedReply(digest, height, replies, self.context.node)
        self.kept_bytes += _size(testimony)
        while self.kept_bytes > KEPT_BYTES and len(self.kept) > 1:
            _, oldest = self.kept.popitem(last=False)
            self.kept_bytes -= _size(oldest)
            self._replies.pop(oldest.request, None)
        if runs := self.waiting.pop(digest, None):
            self.clients.deliver(runs, [self._reply(testimony)] * len(runs))

    def _reply(self, testimony: SignedReply) -> bytes:
        if testimony.request not in self._replies:
            self._replies[testimony.request] = resp.bulk(testimony.signed(self.core.context.secret))
        return self._replies[testimony.request]

    def expire(self, limit_ns: int) -> None:
        """Give up on what came by then."""
        for digest in [digest for digest, runs in self.waiting.items() if runs[0].arrived_ns <= limit_ns]:
            self.clients.deliver_error(self.waiting.pop(digest), INDETERMINATE)


def _size(testimony: SignedReply) -> int:
    replies = testimony.replies or ()
    return ANSWER_BYTES + sum(map(len, replies)) + 40 * len(replies)
