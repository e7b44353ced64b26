"""A Tendermint replica's durable state: decided blocks with their certificates, and its current votes.

Each record names its height, so recovery tolerates duplicates and any order.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from comity.protocols.byzantine.charter import Charter, amended
from comity.protocols.byzantine.height import Height
from comity.protocols.byzantine.messages import (
    AMENDMENT,
    PRECOMMIT,
    Block,
    Certificate,
    DoubleVote,
    Message,
    Request,
    Vote,
    decode_or_none,
    encode,
    has_valid_signature,
    read_block,
)
from comity.replica import NodeId, Record, UnusableRecord
from comity.replica.core import UNSHARED_BYTES

SIGNATURE_BYTES = 70
"""The approximate encoded size of one signature in a certificate, with its node ID."""


class Base(Message, frozen=True, tag=0):
    """The WAL record of a compaction point: its height, and the charter in effect after it."""

    height: int
    charter: Charter


class FormatMarker(Message, frozen=True, tag=11):
    """A WAL record that precedes all blocks in a named format."""

    format: int


class Decision(NamedTuple):
    """A decided block's commit certificate, and the charter in effect after that block."""

    certificate: Certificate
    charter: Charter

    @property
    def size(self) -> int:
        """The approximate size in bytes."""
        return len(self.certificate.block) + SIGNATURE_BYTES * len(self.certificate.signatures)


_record_decoder = msgspec.msgpack.Decoder(Base | Vote | Certificate | DoubleVote | FormatMarker)


def charter_after(charter: Charter, block: Block) -> Charter:
    """Return the charter that follows from a block's amendments. One that changes the format counts only in a
    block that names the new format.
    """
    for request in block.requests:
        if (
            request.kind == AMENDMENT
            and (following := amended(charter, request.payload)).format == block.format
        ):
            charter = following
    return charter


class BlockStore:
    """A replica's decided blocks, and the WAL records for its decisions, votes and locks."""

    def __init__(self, first: Charter) -> None:
        self.base = Base(0, first)
        """The compaction point. `decisions` holds the heights above it, in order."""
        self.decisions: deque[Decision] = deque()
        self.last_height = 0
        """The height of the last decided block."""
        self.charter = first
        """The charter for the next height."""
        self.size_bytes, self.share_bytes = 0, UNSHARED_BYTES
        """The approximate total size of `decisions`."""
        self.double_votes: dict[NodeId, DoubleVote] = {}
        """One proof of equivocation for each replica caught voting twice."""
        self.unwritten_records: list[Record] = []
        """The records not yet handed to the WAL. A decision can wait for the next vote's write, because a
        quorum's precommits already preserve it.
        """
        self.flush_needed = False
        """Whether the queued records must be written to the WAL in this turn."""
        self.record_count = 0
        """The number of records created since the replica started."""
        self._undecided_records: list[Record] = []
        """The records of votes and locks at the undecided height."""

    def recover(self, records: Iterable[Record]) -> Height:
        """Rebuild the store from WAL records, and return the consensus state of the next height."""
        decided: dict[int, Certificate] = {}
        locks: dict[tuple[int, int], Certificate] = {}
        votes: set[Vote] = set()
        for record in records:
            match decode_or_none(_record_decoder, record.data):
                case Base() as base if base.charter.identity != self.charter.identity:
                    raise UnusableRecord(f"keyspace {self.charter.name} was created with a different charter")
                case Base() as base:
                    self.base = max(self.base, base, key=lambda each: each.height)
                case Certificate() as found if found.step != PRECOMMIT:
                    locks[found.height, found.round] = found
                case Certificate() as found:
                    if found.block or found.height not in decided:
                        decided[found.height] = found
                case Vote() as vote:
                    votes.add(vote)
                case DoubleVote() as proof:
                    self.double_votes[proof.first.node] = proof
                case FormatMarker():
                    pass
                case _:
                    raise UnusableRecord(
                        f"keyspace {self.charter.name} has a log record from a different protocol"
                    )
        self.last_height, self.charter = self.base.height, self.base.charter
        while decision := decided.get(self.last_height + 1):
            block = decision.block or locks[decision.height, decision.round].block
            self._append_decision(msgspec.structs.replace(decision, block=block))
        height = Height(self.last_height + 1, self.charter)
        held = [locks[key] for key in sorted(locks) if key[0] == height.number]
        given = [vote for vote in votes if vote.height == height.number]
        if self.charter.named_format:
            # An earlier release that missed the change of format has signed votes that no one counts.
            given = [vote for vote in given if has_valid_signature(self.charter, vote)]
        self.restore_votes_and_locks(height, held, sorted(given, key=lambda vote: (vote.round, vote.step)))
        return height

    def restore_votes_and_locks(
        self, height: Height, locks: Sequence[Certificate], votes: Sequence[Vote]
    ) -> None:
        """Restore the locks and votes from before a restart, so that this replica does not
        contradict them.
        """
        self._undecided_records = [Record(height.number, encode(each)) for each in (*locks, *votes)]
        for lock in locks:
            height.lock(lock)
        for vote in votes[-2:]:
            height.round, height.step = vote.round, vote.step
            height.count_vote(vote)
            height.own_messages.append(vote)

    # -- writing

    def record_vote(self, vote_or_lock: Vote | Certificate) -> None:
        """Queue the WAL record of our own vote, or of the prevote certificate that we locked on, to be
        written in this turn.
        """
        self._undecided_records.append(self._queue_record(vote_or_lock.height, vote_or_lock))
        self.flush_needed = True

    def decide(self, certificate: Certificate, locked: Certificate | None) -> list[Request]:
        """Store a decided block and return its requests.

        The WAL record omits the block if `locked`, which is already stored, has the same block and round.
        """
        has = locked is not None and (locked.round, locked.block) == (certificate.round, certificate.block)
        self._queue_record(
            certificate.height, msgspec.structs.replace(certificate, block=b"") if has else certificate
        )
        self._undecided_records = []
        self.flush_needed |= len(self.unwritten_records) > 1
        return self._append_decision(certificate)

    def record_equivocation(self, proof: DoubleVote) -> None:
        """Store a proof of equivocation permanently."""
        self.double_votes[proof.first.node] = proof
        self._queue_record(0, proof)
        self.flush_needed = True

    def reset_to_base(self, base: Base) -> None:
        """Discard all decided blocks and continue from the compaction point `base`, after a state
        transfer.
        """
        self.base, self.last_height, self.charter = base, base.height, base.charter
        self.decisions, self.size_bytes, self._undecided_records = deque(), 0, []
        self._queue_record(0, base)
        self.flush_needed = True

    def _append_decision(self, certificate: Certificate) -> list[Request]:
        """Append the next height's decision, apply its charter amendments, and return its requests."""
        block = read_block(certificate.block) or Block(0, [])
        before, self.charter = self.charter, charter_after(self.charter, block)
        if self.charter.format != before.format:
            self._queue_record(0, FormatMarker(self.charter.format))
        self.decisions.append(Decision(certificate, self.charter))
        self.size_bytes += self.decisions[-1].size
        self.last_height += 1
        return block.requests

    def _queue_record(self, height: int, what: Message) -> Record:
        self.unwritten_records.append(Record(height, encode(what)))
        self.record_count += 1
        return self.unwritten_records[-1]

    def drain_records(self) -> list[Record]:
        """Return the records to write in this turn, if a write is needed."""
        if not self.flush_needed:
            return []
        taken, self.unwritten_records, self.flush_needed = self.unwritten_records, [], False
        return taken

    # -- reading and compaction

    def decision_at(self, height: int) -> Decision:
        """Return the decision at `height`, which must be above the compaction point."""
        return self.decisions[height - self.base.height - 1]

    def compaction_point(self, height: int, keep_bytes: int) -> int:
        """Return how far to compact, up to `height`, so that at most `keep_bytes` are stored.

        The last decision always stays, because this replica may be the only one that has its certificate.
        """
        point, excess_bytes = self.base.height, self.size_bytes - min(keep_bytes, self.share_bytes)
        for decision in self.decisions:
            if point >= min(height, self.last_height - 1) or excess_bytes <= 0:
                break
            point, excess_bytes = point + 1, excess_bytes - decision.size
        return point

    def compact(self, height: int) -> None:
        """Drop the decisions up to a height from `compaction_point`."""
        while self.base.height < height:
            decision = self.decisions.popleft()
            self.size_bytes -= decision.size
            self.base = Base(decision.certificate.height, decision.charter)
        self.flush_needed = True

    def checkpoint(self) -> list[Record]:
        """Return the records that start a new WAL segment: the compaction point and the
        equivocation proofs.
        """
        markers = [FormatMarker(self.charter.format)] if self.charter.named_format else []
        return [Record(0, encode(each)) for each in (self.base, *markers, *self.double_votes.values())]

    def entries(self) -> list[Record]:
        """Return the records of the retained decisions and of the undecided height."""
        return [Record(each.height, encode(each)) for each, _ in self.decisions] + self._undecided_records
