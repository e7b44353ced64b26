"""The local replica of a Byzantine keyspace: a log without a leader, whose entries are blocks of signed
requests.
"""

from collections.abc import Sequence

import msgspec

from comity.formats import phrases, resp
from comity.node.clients.command_info import READ
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest
from comity.node.groups.base import GroupHandle
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.local import ByzantineReplicaBase
from comity.node.groups.log.replica import LogReplica
from comity.node.groups.log.signed_requests import SignedRequests, batch_of
from comity.node.groups.peers import Peers
from comity.node.runtime.context import NodeContext
from comity.protocols.byzantine import ByzantineCore
from comity.protocols.byzantine.charter import ORIGINAL_FORMAT
from comity.protocols.byzantine.messages import BARRIER, BATCHES, ORDER, Block, Request, read_block
from comity.protocols.byzantine.state_transfer import SELF
from comity.replica import NEVER, Committed, Protocol, SnapshotChunk, SnapshotRead
from comity.replica.effects import StorageRequest
from comity.store.machine.batch_dedup import FIRST_SESSION_ORIGIN
from comity.store.machine.byzantine_machine import ByzantineStateMachine
from comity.store.machine.footprint import Footprint
from comity.store.payloads.batches import Batch, decode_batch, decode_proposal
from comity.store.persistence.snapshots import SnapshotChunkData
from comity.units import MILLISECOND_NS

ARGUMENT_OVERHEAD_BYTES, BATCH_OVERHEAD_BYTES = 5, 1024
"""Upper bounds on the encoding overhead of one command argument and of one batch."""
EXPIRY_BLOCK_INTERVAL_NS = 100 * MILLISECOND_NS
"""The shortest time between a replica's requests for a block that only expires keys."""


class ByzantineReplica(LogReplica, ByzantineReplicaBase):
    """A log replica that serves both ordinary Redis clients and clients that sign their requests."""

    core: ByzantineCore
    machine: ByzantineStateMachine
    combines_batches = False  # The protocol orders each batch as a request of its own.
    takes_direct_commands = False

    def __init__(
        self,
        context: NodeContext,
        clients: ClientManager,
        peers: Peers,
        jobs: StorageJobs,
        number: int,
        name: str,
        protocol: Protocol,
        core: ByzantineCore,
        machine: ByzantineStateMachine,
    ) -> None:
        super().__init__(context, clients, peers, jobs, number, name, protocol, core, machine)
        self.signed_requests = SignedRequests(self.context, self.clients, self.core, self.key)
        self._members = self.core.members
        self._pending_checkpoint_read: SnapshotRead | None = None
        self._expiry_requested_ns = 0

    # -- ordinary clients

    def rejection(self) -> bytes | None:
        """Reject commands unless this node is a voting replica. They are not proxied, because a proxy would
        be one more node that clients must trust.
        """
        if self.core.roster.is_voter:
            return super().rejection()
        there = ", ".join(replica.redis for replica in self.core.roster.newest_charter.replicas.values())
        if not self.core.roster.can_read(self.core.roster.charter):
            return resp.error(
                f"CLUSTERDOWN this node cannot read the format of '{self.name}': {phrases.NOTHING_DONE}; "
                "upgrade it"
            )
        return resp.error(
            f"CLUSTERDOWN this node is not a replica of '{self.name}': {phrases.NOTHING_DONE}; use {there}"
        )

    def write_rejection(self) -> bytes | None:
        """Reject unsigned writes, unless the keyspace's charter allows them on this replica (`open`)."""
        if self.core.roster.is_voter and self.core.roster.charter.replicas[self.context.node].open:
            return None
        return resp.error(
            f"NOPERM keyspace '{self.name}' accepts only signed writes: use "
            "comity.Client(trust='quorum'), or comity serve --gateway --charter"
        )

    def oom_rejection(self) -> bytes | None:
        """Return None: the metadata group sets `maxmemory`, and it has no authority over this keyspace."""
        return None

    def submit(self, request: ClientRequest) -> None:
        """Execute the commands of local clients. Reject proxied commands, and writes that do not fit in a
        block.
        """
        max_bytes = self.core.options.block_bytes - BATCH_OVERHEAD_BYTES
        if (request.is_pinned and not request.is_part) or request.is_internal:
            error = f"ERR keyspace '{self.name}' is Byzantine and does not accept proxied commands"
        elif (
            request.mode != READ
            and request.size > BATCH_OVERHEAD_BYTES
            and max(sizes := list(map(_encoded_command_size, request.commands))) > max_bytes
        ):
            fitting_count = next(at for at, size in enumerate(sizes) if size > max_bytes)
            if fitting_count or request.follows_others:
                # The error must not overtake the replies to the earlier commands.
                self.clients.shorten(request, fitting_count)
                if fitting_count:
                    super().submit(request)
                return
            self.clients.shorten(request, 1)
            error = (
                f"ERR a command for '{self.name}' can have at most {max_bytes} bytes (block_bytes): "
                "nothing was done"
            )
        else:
            super().submit(request)
            return
        request.begin(request.mode, self.number)
        self.clients.deliver_error([request], resp.error(error))

    @property
    def groups(self) -> Sequence[GroupHandle]:
        """The replica, or nothing if this node does not vote, so that key listings skip the keyspace."""
        return (self,) if self.core.roster.is_voter else ()

    # -- the event loop

    def send_pending(self, now_ns: int) -> None:
        """Pass pending requests to the protocol core. If keys are due to expire, request a block, whose
        timestamp makes all replicas expire them.
        """
        self.writes.send_batches(now_ns, self.context.node)
        self.reads.start_round(now_ns)
        self.signed_requests.verify_queued()
        if now_ns >= self.expiry_deadline_ns():
            self._expiry_requested_ns = now_ns
            self.core.submit_signed(BARRIER, b"")

    def expiry_deadline_ns(self) -> int:
        """Return when to request a block for the next expiry. A pending request causes a block anyway."""
        if self.core.mempool or (due_ms := self.machine.next_expiry_ms()) is None:
            return NEVER
        due_ns = self.context.now_ns + (due_ms - self.context.wall_ms) * MILLISECOND_NS
        return max(due_ns, self._expiry_requested_ns + EXPIRY_BLOCK_INTERVAL_NS)

    def deadline_ns(self) -> int:
        """Every replica watches for expiry, since there is no leader to rely on."""
        return min(super().deadline_ns(), self.expiry_deadline_ns())

    def apply(self, now_ns: int, limit: int) -> bool:
        """Apply decided blocks. If the core has requested a checkpoint, start reading it once the storage
        engine is flushed up to the checkpoint's block height.
        """
        more = super().apply(now_ns, limit)
        if self.core.members is not self._members:
            self._members = self.core.members
            self.peers.members_changed()
        if (
            self._pending_checkpoint_read is not None
            and self.machine.flushed >= self._pending_checkpoint_read.snapshot
        ):
            self._read_checkpoint_chunk(self._pending_checkpoint_read)
            self._pending_checkpoint_read = None
        elif self._pending_checkpoint_read is not None and not self.committed_entries:
            self.jobs.flush_soon()
        return more

    def footprint_of(self, entry: Committed) -> Footprint:
        stamp_ms, batches, _, _ = decode_block_contents(entry.payload)
        return self.machine.footprint(entry.index, stamp_ms, batches)

    def apply_entry(self, entry: Committed) -> None:
        """Apply a block."""
        stamp_ms, batches, format_, orders = decode_block_contents(entry.payload)
        for answer in self.machine.apply_block(entry.index, entry.term, stamp_ms, batches, format_):
            if answer.origin >= FIRST_SESSION_ORIGIN:
                self.record_write(self.signed_requests.on_applied(orders.pop(0), entry.index, answer.replies))
            else:
                self.writes.on_batch_applied(answer.sequence, answer.replies)
        own = self.context.node, self.context.incarnation
        for batch in batches:
            if (batch.origin, batch.incarnation) == own and (
                pending := self.writes.inflight_batches.get(batch.sequence)
            ):
                pending.sent = False  # It was ordered before its predecessor and skipped, so resend it.
                self.context.dirty_groups[self.key] = None

    def on_timer(self, now_ns: int) -> None:
        """Also time out signed requests. The core's timer fires often enough while any are pending."""
        super().on_timer(now_ns)
        self.signed_requests.expire(self.deadlines.late_ns(self.bounds.request_deadline_ns))

    def on_message(self, peer: int, kind: int, body: bytes | memoryview) -> bool:
        """Reject the message: only the protocol core communicates with the other replicas."""
        return False

    # -- checkpoints

    def snapshot(self, request: StorageRequest) -> None:
        """Read or stage a snapshot chunk. The first read of a new checkpoint waits for a flush, and the core
        holds back decided blocks until then.
        """
        if not isinstance(request, SnapshotRead):
            super().snapshot(request)
        elif request.peer == SELF and not request.cursor:
            self._pending_checkpoint_read = request
            self.context.wake(self.key)
        else:
            self._read_checkpoint_chunk(request)

    def _read_checkpoint_chunk(self, request: SnapshotRead) -> None:
        found: list[SnapshotChunkData | None] = [None]
        max_bytes, kept = self.core.options.chunk_bytes, set(self.core.transfer_server.checkpoints)

        def run() -> None:
            found[0] = self.machine.checkpoint_chunk(request.cursor, request.snapshot, max_bytes, kept)

        def then() -> None:
            data, chunk = found[0], None
            if data is not None:
                chunk = SnapshotChunk(data.index, data.term, b"", request.cursor, data.next_cursor, data.data)
            self.core.snapshot_chunk(self.context.now_ns, request, chunk)
            self.context.wake(self.key)

        self.jobs.add("snapshot-read", run, then)

    def health(self) -> str:
        """Report an unsupported format, a missing quorum or a state transfer in progress, or return ""."""
        charter = self.core.roster.charter
        if not self.core.roster.can_read(charter):
            return f"has format {charter.format}, which this node cannot read: upgrade the node"
        reached = len(charter.replicas.keys() & {*self.peers.up, self.context.node})
        if self.core.roster.is_voter and reached < charter.quorum:
            return f"needs {charter.quorum} replicas, but only {reached} can be reached"
        return "is installing a snapshot" if self.core.transfer_client.trusted_offer is not None else ""

    def check(self) -> None:
        super().check()
        if self.machine.applied <= self.core.block_store.last_height:
            charter = self.core.roster.charter
            assert self.machine.context.format <= charter.format, (
                "the state's format is newer than the charter's"
            )


def decode_block_contents(payload: bytes) -> tuple[int, list[Batch], int, list[Request]]:
    """Decode a block, and return its timestamp, all its batches, their format, and the signed client requests
    among them. A new format begins with the block after the one that raises it.
    """
    block = read_block(payload) or Block(0, [])
    batches: list[Batch] = []
    orders: list[Request] = []
    for request in block.requests:
        if request.kind == BATCHES:
            batches += batches_of(request)
        elif request.kind == ORDER and (batch := batch_of(request)) is not None:
            batches.append(batch)
            orders.append(request)
    return block.stamp_ms, batches, ORIGINAL_FORMAT if block.may_raise_format else block.format, orders


def batches_of(request: Request) -> list[Batch]:
    """Return the batches in a replica's request, ignoring any that name another node as their origin."""
    try:
        batches = [decode_batch(data) for data in decode_proposal(request.payload).batches]
    except msgspec.MsgspecError:
        return []
    if any(batch.ticket_records for batch in batches):
        return []  # Nothing is proxied here, and stored blocks must replay as they first ran.
    return [batch for batch in batches if batch.origin == request.node]


def _encoded_command_size(args: list[bytes]) -> int:
    return sum(map(len, args)) + ARGUMENT_OVERHEAD_BYTES * len(args)
