"""Checks of one node against its disk: it promises only what is durable, and keeps what it has promised."""

from collections.abc import Sequence
from typing import Protocol

import msgspec

from comity.keyspaces.catalogue import FIRST_GROUP_ID
from comity.node.host import Host
from comity.node.runtime.messages.core import KIND_CORE
from comity.node.runtime.turn import Envelope, WalWrite
from comity.protocols.raft import RaftCore
from comity.protocols.raft.messages import CODEC, AppendReply, RequestVote, VoteReply
from comity.simulator.errors import ViolationFound
from comity.simulator.oracles.history import GroupHistory, Histories
from comity.simulator.oracles.stored_log import StoredLog, frames_in, records_in
from comity.simulator.settings import Case
from comity.store.engines import layout
from comity.store.engines.encrypted import RowCipher
from comity.store.engines.memory import MemoryEngine

PROMISES = frozenset(kind.__struct_config__.tag for kind in (RequestVote, VoteReply, AppendReply))
"""The tags, and so the second bytes, of the messages that depend on durable state."""


class Disk(Protocol):
    """What `DiskOracle` reads of a simulated disk."""

    files: dict[str, bytearray]
    last_durable_sequence: int


class Machine(Protocol):
    """What `DiskOracle` needs of a `Process`."""

    number: int
    case: Case
    host: Host | None
    engine: MemoryEngine

    @property
    def disk(self) -> Disk:
        """The disk in use."""

    @property
    def is_on_empty_disk(self) -> bool:
        """Whether a fault has replaced the node's directory with an empty one for a while."""


class DiskOracle:
    """Follows the WAL of one machine across restarts. A disk that replaces it is read from its start."""

    def __init__(self, machine: Machine, histories: Histories) -> None:
        self.node, self.histories = machine.number, histories
        self._machine = machine
        self._disk: Disk | None = None
        self._cipher: RowCipher | None = None
        self._last_frame = 0
        self._logs: dict[int, StoredLog] = {}
        self._votes: dict[tuple[int, int], int] = {}
        """(group, term) -> the candidate that was sent this disk's vote."""
        self._may_rejoin = any(
            each.kind in ("remove", "replace", "any-change") for each in machine.case.faults
        )

    def log_of(self, group: int) -> StoredLog:
        """Return what the disk holds of a group."""
        return self._logs.get(group) or self._logs.setdefault(group, StoredLog())

    @property
    def counts(self) -> bool:
        """Whether the node may count in a quorum. On an empty disk it may only as a new member."""
        return not self._machine.is_on_empty_disk or self._may_rejoin

    def _report(self, group: int, what: str) -> None:
        """Raise `ViolationFound`, unless the group no longer exists, and so needs none of its records."""
        if (host := self._machine.host) is not None:
            catalogue = host.metadata_group.catalogue
            has_existed = 0 <= group - FIRST_GROUP_ID < catalogue.numbers
            if has_existed and all(each.number != group for each in catalogue.keyspaces.values()):
                self.histories.exempt.add(group)
        if group not in self.histories.exempt:
            raise ViolationFound("durability", f"group {group}: {what}", self.node)

    # -- restarts

    def on_boot(self, cipher: RowCipher | None) -> None:
        """Read the frames that a crash has completed, once recovery has cut off the torn ones."""
        disk, self._cipher = self._machine.disk, cipher
        if disk is not self._disk:
            self._disk, self._last_frame, self._logs, self._votes = disk, 0, {}, {}
        last = 0
        for name in sorted(disk.files):
            for last, frame in frames_in(bytes(disk.files[name])):
                if last > self._last_frame:
                    self._read(last, frame)
        for log in self._logs.values():
            log.replaced.clear()
        if last < disk.last_durable_sequence:
            detail = f"recovery ends with frame {last}, but {disk.last_durable_sequence} was durable"
            raise ViolationFound("durability", detail, self.node)

    def check_recovered(self, group: int, core: RaftCore, applied: int, applied_term: int) -> None:
        """Check that a replica starts with the term, the vote and the entries that were durable."""
        stored, log = self.log_of(group), core.log
        if core.term < stored.term or core.vote != (stored.vote if core.term == stored.term else 0):
            found = f"term {core.term} and vote {core.vote}"
            self._report(group, f"it starts with {found}, but had stored {stored.term} and {stored.vote}")
        if applied < stored.base:
            self._report(group, f"its state ends at {applied}, but its log starts after {stored.base}")
        # The state may be ahead of the log, or come from a snapshot that contradicts it.
        last = stored.last if stored.term_at(applied) in (applied_term, None) else applied
        expected = [stored.entries.get(index, ())[:3] for index in range(applied + 1, last + 1)]
        recovered = [(each.term, each.kind, each.payload) for each in log.entries[applied - log.base :]]
        if recovered != expected:
            self._report(
                group, f"it starts with a log up to {log.last} that is not its stored one up to {last}"
            )

    # -- writes and deletions

    def on_written(self, write: WalWrite) -> None:
        """Check a write that has become durable, and the deletions that follow it."""
        for group, (term, vote, base) in self._read(write.sequence, write.data).items():
            log = self._logs[group]
            if (log.term, log.vote, log.base) != (term, vote, base) or log.replaced:
                self._check_change(group, log, term, vote, base)
        if write.removes:
            first_frame = int(min(self._machine.disk.files).partition(".")[0])
            for group, log in self._logs.items():
                if group not in self.histories.exempt:
                    self._check_kept(group, log, first_frame)

    def _read(self, sequence: int, frame: bytes) -> dict[int, tuple[int, int, int]]:
        """Take in a frame. Return the earlier term, vote and base of each Raft group that it has."""
        self._last_frame, groups, before = sequence, self.histories.groups, {}
        for group, index, data in records_in(sequence, frame, self._cipher):
            if group in groups:
                log = self.log_of(group)
                if group not in before:
                    before[group] = log.term, log.vote, log.base
                log.add(sequence, index, data)
        return before

    def _check_change(self, group: int, log: StoredLog, term: int, vote: int, base: int) -> None:
        replaced, log.replaced = log.replaced, []
        if log.term < term or (log.term == term and vote not in (0, log.vote)):
            self._report(group, f"term {term} and vote {vote} were replaced by {log.term} and {log.vote}")
        if log.base > base and (applied := self._durable_index(group)) < log.base:
            self._report(
                group, f"the log is compacted up to {log.base}, but the state is durable to {applied}"
            )
        leader = self._history_of(group).leader_logs.get(term) if log.term == term else None
        for index, old_term in replaced:
            if leader and index > log.base and leader.term_at(index) == old_term != log.term_at(index):
                self._report(group, f"entry {index} was truncated, although the leader of term {term} has it")

    def _check_kept(self, group: int, log: StoredLog, first_frame: int) -> None:
        """Check that the frames from `first_frame` on, and the durable state, hold all of a replica."""
        if log.term and log.hard_state_frame < first_frame:
            self._report(group, f"the last record of term {log.term} and its vote was deleted")
        deleted = [index for index, entry in log.entries.items() if entry[3] < first_frame]
        if deleted and (applied := self._durable_index(group)) < max(deleted):
            self._report(
                group, f"entry {max(deleted)} was deleted, but the state is durable only to {applied}"
            )

    def _durable_index(self, group: int) -> int:
        """Return the last index that the group's state would include after a power failure."""
        meta = self._machine.engine.synced_value(layout.meta_key(group))
        return 0 if meta is None else int(msgspec.msgpack.decode(meta)[1])

    def _history_of(self, group: int) -> GroupHistory:
        """Return the decisions that bind this node."""
        return GroupHistory() if self.node in self.histories.outsiders else self.histories.groups[group]

    # -- messages

    def on_frames(self, frames: Sequence[tuple[int, Sequence[Envelope]]]) -> None:
        """Check and record the votes and acknowledgements among the frames that the node is sending."""
        groups = self.histories.groups
        for peer, envelopes in frames:
            for group, kind, body in envelopes:
                if kind == KIND_CORE and group in groups and body[1] in PROMISES:
                    message = CODEC.decode(bytes(body))
                    if type(message) is AppendReply:
                        if message.match:
                            self._on_acknowledgement(group, message.term, message.match)
                    elif type(message) is RequestVote:
                        self._on_vote(group, message.term, self.node)
                    elif message.granted:
                        self._on_vote(group, message.term, peer)

    def _on_vote(self, group: int, term: int, candidate: int) -> None:
        log = self.log_of(group)
        if log.term <= term and (log.term, log.vote) != (term, candidate):
            self._report(group, f"its vote for node {candidate} in term {term} leaves before it is durable")
        if (first := self._votes.setdefault((group, term), candidate)) != candidate:
            detail = f"group {group}: it votes for nodes {first} and {candidate} in term {term}"
            raise ViolationFound("election-safety", detail, self.node)
        if self.counts:
            self.histories.groups[group].voters.setdefault((term, candidate), set()).add(self.node)

    def _on_acknowledgement(self, group: int, term: int, index: int) -> None:
        log = self.log_of(group)
        if log.term < term or (log.term == term and index > log.last):
            self._report(group, f"it acknowledges entry {index} in term {term} before that is durable")
        # A later leader may have replaced the entry, which then cannot have had a quorum.
        leader = self._history_of(group).leader_logs.get(term) if log.term == term else None
        if leader and index > log.base and leader.term_at(index) not in (log.term_at(index), None):
            self._report(group, f"it acknowledges entry {index} in term {term}, but has stored another")
        # Terms never fall within a log. This binds a node of an abandoned history too.
        leader = self.histories.groups[group].leader_logs.get(term) if log.term == term else None
        if leader and index <= log.base and (leader.term_at(index) or 0) > log.base_term:
            self._report(group, f"it acknowledges entry {index} in term {term}, but has compacted another")
        if self.counts:
            indexes = self.histories.groups[group].acknowledged.setdefault(term, {})
            if index > indexes.get(self.node, 0):
                indexes[self.node] = index
