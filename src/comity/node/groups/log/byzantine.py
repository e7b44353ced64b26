"""A Byzantine keyspace on this node: a log that nobody leads, and whose entries are blocks of signed
requests."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from comity.formats import resp
from comity.node.clients.command_info import READ
from comity.node.clients.connection import CommandGroup
from comity.node.clients.manager import ClientManager
from comity.node.groups.base import GroupHandle
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.local import ByzantineReplicaBase
from comity.node.groups.log.replica import LogReplica
from comity.node.groups.log.signed_requests import SignedRequests, batch_of
from comity.node.groups.peers import Peers
from comity.node.runtime.config import SECOND_NS
from comity.node.runtime.context import NodeContext
from comity.protocols.byzantine import ByzantineCore
from comity.protocols.byzantine.messages import BARRIER, BATCHES, ORDER, Block, Request, read_block
from comity.protocols.byzantine.state_transfer import SELF
from comity.replica import NEVER, Committed, Protocol, SnapshotChunk, SnapshotRead, SnapshotWrite
from comity.store.batch_dedup import FIRST_SESSION_ORIGIN
from comity.store.batches import Batch, decode_batch, decode_proposal
from comity.store.byzantine_machine import ByzantineStateMachine
from comity.store.snapshots import SnapshotChunkData

WORD_BYTES, BATCH_BYTES = 5, 1024
"""What a word of a command, and a batch, take at most beside what they hold."""


class ByzantineReplica(LogReplica, ByzantineReplicaBase):
    """The requests of one such keyspace: of stock clients as in any log, and signed orders."""

    core: ByzantineCore
    machine: ByzantineStateMachine
    combines_batches = False  # The protocol orders each batch as a request of its own.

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
        self.orders = SignedRequests(self.context, self.clients, self.core, self.key)
        self._members = self.core.members
        self._opening: SnapshotRead | None = None
        self._told_time_ns = 0

    # -- stock clients

    def refusal(self) -> bytes | None:
        """Only replicas serve it: a node that passed commands on would be one more to be trusted."""
        if self.core.votes:
            return super().refusal()
        there = ", ".join(replica.redis for replica in self.core.newest.replicas.values())
        return resp.error(
            f"CLUSTERDOWN this node is not a replica of '{self.name}': nothing was done; use {there}"
        )

    def unwritable(self) -> bytes | None:
        """Unless the charter calls this replica open."""
        if self.core.votes and self.core.charter.replicas[self.context.node].open:
            return None
        return resp.error(
            f"NOPERM keyspace '{self.name}' accepts only signed writes: use "
            "comity.Client(trust='quorum'), or comity serve --gateway --charter"
        )

    def overfull(self) -> bytes | None:
        """Never: maxmemory is for the control group to set."""
        return None

    def take(self, run: CommandGroup) -> None:
        """Carry out commands of this node's own clients; it signs nothing for other nodes."""
        most = self.core.options.block_bytes - BATCH_BYTES
        if (run.connection.relayed >= 0 and not run.connection.part) or run.connection.importing:
            error = f"ERR keyspace '{self.name}' is Byzantine and does not accept proxied commands"
        elif run.mode != READ and run.size > BATCH_BYTES and max(map(_size, run.commands)) > most:
            error = (
                f"ERR a command for '{self.name}' can have at most {most} bytes (block_bytes): "
                "nothing was done"
            )
        else:
            super().take(run)
            return
        run.connection.begin(run.mode, self.number, run.count)
        self.clients.deliver_error([run], resp.error(error))

    @property
    def groups(self) -> Sequence[GroupHandle]:
        """Listings leave it out where it is not held."""
        return (self,) if self.core.votes else ()

    # -- the turn

    def push(self, now_ns: int) -> None:
        """Hand what has gathered to the core. Where keys are due, a block has to tell the time."""
        self.writes.push(now_ns, self.context.node)
        self.reads.ask(now_ns)
        self.orders.check()
        if now_ns >= self._told_time_ns + SECOND_NS and not self.core.pool:
            self._told_time_ns = now_ns
            if (self.machine.next_expiry_ms() or NEVER) <= self.context.wall_ms:
                self.core.submit_signed(BARRIER, b"")

    def apply(self, now_ns: int, most: int) -> bool:
        """Apply what is decided; take a checkpoint once the engine is as of its height."""
        more = super().apply(now_ns, most)
        if self.core.members is not self._members:
            self._members = self.core.members
            self.peers.members_changed()
        if self._opening is not None and self.machine.flushed >= self._opening.snapshot:
            self._read(self._opening)
            self._opening = None
        elif self._opening is not None and not self.committed:
            self.jobs.flush_soon()
        return more

    def carry_out(self, entry: Committed) -> None:
        """Apply a block."""
        stamp_ms, batches, orders = contents_of(entry.payload)
        for answer in self.machine.apply_block(entry.index, entry.term, stamp_ms, batches):
            if answer.origin >= FIRST_SESSION_ORIGIN:
                self.orders.done(orders.pop(0), entry.index, answer.replies)
            else:
                self.writes.answer(answer.sequence, answer.replies)
        own = self.context.node, self.context.incarnation
        for batch in batches:
            if (batch.origin, batch.incarnation) == own and (
                pending := self.writes.pending.get(batch.sequence)
            ):
                pending.sent = False  # It has overtaken the one before it, and was passed over.
                self.context.stirred[self.key] = None

    def wake(self, now_ns: int) -> None:
        """The core asks for that often enough while orders wait."""
        super().wake(now_ns)
        self.orders.expire(now_ns - self.bounds.request_deadline_ns)

    def on_message(self, peer: int, kind: int, body: bytes | memoryview) -> bool:
        """Only the core hears other nodes."""
        return False

    # -- checkpoints

    def snapshot(self, request: SnapshotRead | SnapshotWrite) -> None:
        """A checkpoint is of exactly one height: the core has nothing more applied until it is taken."""
        if isinstance(request, SnapshotWrite):
            super().snapshot(request)
        elif request.peer == SELF and not request.cursor:
            self._opening = request
            self.context.stirred[self.key] = None
        else:
            self._read(request)

    def _read(self, request: SnapshotRead) -> None:
        found: list[SnapshotChunkData | None] = [None]
        most, kept = self.core.options.chunk_bytes, set(self.core.transfer_server.checkpoints)

        def run() -> None:
            found[0] = self.machine.checkpoint_chunk(request.cursor, request.snapshot, most, kept)

        def then() -> None:
            data, chunk = found[0], None
            if data is not None:
                chunk = SnapshotChunk(data.index, data.term, b"", request.cursor, data.next_cursor, data.data)
            self.core.snapshot_chunk(self.context.now_ns, request, chunk)
            self.context.stirred[self.key] = None

        self.jobs.add("snapshot-read", run, then)

    def health(self) -> str:
        """Why this replica cannot serve now, "" when it can."""
        charter = self.core.charter
        reached = len(charter.replicas.keys() & {*self.peers.up, self.context.node})
        if self.core.votes and reached < charter.quorum:
            return f"needs {charter.quorum} replicas, but only {reached} can be reached"
        return "is installing a snapshot" if self.core.transfer_client.trusted_offer is not None else ""


def contents_of(payload: bytes) -> tuple[int, list[Batch], list[Request]]:
    """(the time, the batches, the orders that some of them are) of a block."""
    block = read_block(payload) or Block(0, [])
    batches: list[Batch] = []
    orders: list[Request] = []
    for request in block.requests:
        if request.kind == BATCHES:
            batches += batches_of(request)
        elif request.kind == ORDER and (batch := batch_of(request)) is not None:
            batches.append(batch)
            orders.append(request)
    return block.stamp_ms, batches, orders


def batches_of(request: Request) -> list[Batch]:
    """What a replica has asked in its own name; what it says in another's is nothing."""
    try:
        batches = [decode_batch(data) for data in decode_proposal(request.payload).batches]
    except msgspec.MsgspecError:
        return []
    return [batch for batch in batches if batch.origin == request.node]


def _size(args: list[bytes]) -> int:
    return sum(map(len, args)) + WORD_BYTES * len(args)
