"""Signed client requests at a Byzantine replica: verified in a worker thread, ordered, and answered with a
signature.

Every replica executes every request, so a replica may have the reply before the client's copy of the request
arrives.
"""

from collections import OrderedDict

from comity.formats import resp
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import INDETERMINATE, OVERLOADED
from comity.protocols.byzantine import ByzantineCore, signatures
from comity.protocols.byzantine.client import SIGNED_REQUEST, SignedReply, SignedRequest
from comity.protocols.byzantine.messages import MAX_BLOCK_REQUESTS, Request, decode_or_none
from comity.store.machine.batch_dedup import FIRST_SESSION_ORIGIN
from comity.store.payloads.batches import Batch

REPLY_CACHE_BYTES, CACHE_ENTRY_OVERHEAD_BYTES = 64 << 20, 1024
"""The size limit of the reply cache, and the overhead that is counted for each entry. The same limit applies
to the requests that wait for verification.
"""
MAX_UNVERIFIED_REQUESTS = 4 * MAX_BLOCK_REQUESTS
"""The limit on the number of requests that wait for verification."""
INVALID_SIGNATURE_REPLY = (
    b"-NOPERM this order is not signed by a client of the charter in force: see comity charter show\r\n"
)


def batch_of(request: Request) -> Batch | None:
    """Convert a signed request into a batch for the state machine. Return None if it is malformed."""
    order: SignedRequest | None = decode_or_none(SIGNED_REQUEST, request.payload)
    if order is None:
        return None
    session = int.from_bytes(signatures.digest_of(request.key, request.nonce), "big") % FIRST_SESSION_ORIGIN
    return Batch(
        FIRST_SESSION_ORIGIN + session, 0, order.sequence, order.seen, 0, order.protocol, order.commands
    )


class SignedRequests:
    """The signed client requests to one Byzantine keyspace, and a cache of their replies. `key` identifies
    the replica to the event loop.
    """

    def __init__(self, context: NodeContext, clients: ClientManager, core: ByzantineCore, key: int) -> None:
        self.context, self.clients, self.core, self.key = context, clients, core, key
        self.unverified_requests: list[tuple[ClientRequest, Request]] = []
        """The requests that wait for verification, each as the client's command and the signed
        request in it.
        """
        self.verifying = False
        """Whether a worker thread is verifying a batch."""
        self.waiting: dict[bytes, list[ClientRequest]] = {}
        """The client requests that wait for the result of each signed request, by its digest,
        oldest first.
        """
        self.reply_cache: OrderedDict[bytes, SignedReply] = OrderedDict()
        """The replies to the latest applied requests, by the request's digest, oldest first."""
        self.reply_cache_bytes = 0
        self._signed_replies: dict[bytes, bytes] = {}
        """The signed form of each cached reply that a client has requested, kept so that a malicious client
        cannot force repeated signing.
        """

    def submit(self, run: ClientRequest, request: Request) -> None:
        """Queue a client's signed request for verification, or reject it if the queue is full."""
        size = sum([len(each.payload) for _, each in self.unverified_requests])
        if len(self.unverified_requests) >= MAX_UNVERIFIED_REQUESTS or size > REPLY_CACHE_BYTES:
            self.clients.deliver_error([run], OVERLOADED)
            return
        self.unverified_requests.append((run, request))
        self.context.dirty_groups[self.key] = None

    def verify_queued(self) -> None:
        """Verify the signatures of the queued requests in a worker thread, one batch at a time."""
        if self.verifying or not self.unverified_requests:
            return
        taken, self.unverified_requests, self.verifying = self.unverified_requests, [], True
        genuine: dict[int, bytes] = {}

        def work() -> None:
            """Record the digest of each request whose signature is valid."""
            for at, (_, request) in enumerate(taken):
                digest = request.digest(self.core.roster.keyspace_id)
                if signatures.is_signed(request.key, digest, request.signature):
                    genuine[at] = digest

        def then() -> None:
            """Submit the valid requests. Reject the others and close their connections."""
            self.verifying = False
            self.context.dirty_groups[self.key] = None
            for at, (run, request) in enumerate(taken):
                if (
                    reply := self._submit_verified(run, request, genuine[at])
                    if at in genuine
                    else INVALID_SIGNATURE_REPLY
                ):
                    self.clients.deliver([run], [reply])
                if at not in genuine:
                    self.clients.close_sender(run)

        self.context.offload(work, then)

    def _submit_verified(self, run: ClientRequest, request: Request, digest: bytes) -> bytes | None:
        """Submit a verified request to the core and return None. Return a reply instead for a handshake, a
        request that was already executed, or one that is rejected.
        """
        batch = batch_of(request)
        if batch is None:
            return b"-ERR malformed order\r\n"
        # Sequence 0 is a handshake. It lifts the limits on unauthenticated connections.
        if not batch.sequence:
            self.clients.trust_sender(run)
            return resp.OK
        if digest in self.reply_cache:
            return self._reply(self.reply_cache[digest])
        if not self.core.submit(digest, request):
            return OVERLOADED
        # Free the payload: the core keeps one copy for all waiting commands.
        run.commands = [run.commands[0][:2]]
        self.waiting.setdefault(digest, []).append(run)
        return None

    def on_applied(self, request: Request, height: int, replies: list[bytes] | None) -> list[ClientRequest]:
        """Cache and deliver the reply to an applied request, unless its reply is already cached. Return the
        client requests that were answered.
        """
        digest = request.digest(self.core.roster.keyspace_id)
        if digest in self.reply_cache:
            return []
        signed_reply = self.reply_cache[digest] = SignedReply(digest, height, replies, self.context.node)
        self.reply_cache_bytes += _size(signed_reply)
        max_bytes = min(REPLY_CACHE_BYTES, self.context.bounds.output_bytes // 3)
        while self.reply_cache_bytes > max_bytes and len(self.reply_cache) > 1:
            _, oldest = self.reply_cache.popitem(last=False)
            self.reply_cache_bytes -= _size(oldest)
            self._signed_replies.pop(oldest.request, None)
        if runs := self.waiting.pop(digest, []):
            self.clients.deliver(runs, [self._reply(signed_reply)] * len(runs))
        return runs

    def _reply(self, signed_reply: SignedReply) -> bytes:
        """Return a reply with this replica's signature, encoded for the client."""
        if signed_reply.request not in self._signed_replies:
            self._signed_replies[signed_reply.request] = resp.bulk(
                signed_reply.signed(self.core.context.secret)
            )
        return self._signed_replies[signed_reply.request]

    def expire(self, limit_ns: int) -> None:
        """Report a signed request as indeterminate to all of its waiting clients if the first of them arrived
        at or before `limit_ns`.
        """
        for digest in [digest for digest, runs in self.waiting.items() if runs[0].arrived_ns <= limit_ns]:
            self.clients.deliver_error(self.waiting.pop(digest), INDETERMINATE)


def _size(signed_reply: SignedReply) -> int:
    """Return the approximate memory that a cached reply takes, in bytes."""
    replies = signed_reply.replies or ()
    return CACHE_ENTRY_OVERHEAD_BYTES + sum(map(len, replies)) + 40 * len(replies)
