"""The logs and messages of a simulated cluster as plain values."""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from comity.formats.keyspace_names import keyspace_of_group
from comity.node.groups.local import Replica
from comity.node.groups.log.byzantine import decode_block_contents
from comity.node.runtime.messages.core import KIND_CORE
from comity.node.runtime.turn import Envelope
from comity.protocols.byzantine import ByzantineCore
from comity.replica import Codec
from comity.replica.effects import EntryKind
from comity.replica.logged import Entry
from comity.replica.logged.messages import Append
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.runtime.message_names import (
    MAX_ITEMS,
    NODE_MESSAGE_TYPES,
    decode_messages,
    to_display_json,
)
from comity.simulator.runtime.network import LOST
from comity.store.payloads.batches import Batch, decode_batch, decode_proposal
from comity.units import SECOND_NS

MAX_MESSAGES = 10_000
MAX_MESSAGE_BYTES = 16 << 20


class LogEntry(NamedTuple):
    """An entry of a replica's log, or a block of a `byzantine` keyspace."""

    position: int
    """The log index, or the height of a block."""
    term: int
    """The term in which the entry was created, or the round in which a block was decided."""
    committed: bool
    """Whether this replica knows that the entry is committed."""
    commands: list[str]
    """Commands such as "SET seats 10", with long arguments cut short. A leader's first entry has none."""


class SimulatedMessage(NamedTuple):
    """A message of a replication protocol from one node to another."""

    time_s: float
    """The virtual time at which it was sent."""
    sender: int
    receiver: int
    keyspace: str
    kind: str
    """The message's type, such as "RequestVote", or "Malformed" for some messages of a lying node."""
    fields: dict[str, Any]
    """Its contents as JSON values, with long ones cut short. They may differ between releases."""
    lost: bool
    """Whether a partition dropped it."""


class _Sent(NamedTuple):
    time_ns: int
    sender: int
    receiver: int
    group: str
    codec: Codec
    kind: int
    body: bytes
    lost: bool


class MessageLog:
    """The latest messages of a cluster. They are decoded only when they are read."""

    def __init__(self, cluster: Cluster) -> None:
        self._processes = cluster.processes
        self._sent: deque[_Sent] = deque()
        self._bytes = 0
        cluster.network.on_frame = self._record

    def messages(self, keyspace: str | None, since_s: float) -> list[SimulatedMessage]:
        """Return the messages of one keyspace, or of all, that were sent at or after a time."""
        return [
            _readable(each)
            for each in self._sent
            if each.time_ns / SECOND_NS >= since_s and keyspace in (None, keyspace_of_group(each.group))
        ]

    def _record(
        self, sender: int, receiver: int, time_ns: int, arrival_ns: int, envelopes: Sequence[Envelope]
    ) -> None:
        hosts = [host for node in (sender, receiver) if (host := self._processes[node].host) is not None]
        for number, kind, body in envelopes:
            if kind != KIND_CORE and kind not in NODE_MESSAGE_TYPES:
                continue
            group = next(filter(None, (host.router.replicas.get(number) for host in hosts)), None)
            if group is not None:
                codec, lost = group.protocol.codec, arrival_ns == LOST
                self._sent.append(
                    _Sent(time_ns, sender, receiver, group.name, codec, kind, bytes(body), lost)
                )
                self._bytes += len(body)
        while len(self._sent) > MAX_MESSAGES or self._bytes > MAX_MESSAGE_BYTES:
            self._bytes -= len(self._sent.popleft().body)


def _readable(sent: _Sent) -> SimulatedMessage:
    (message,) = decode_messages({0: sent.codec}, [(0, sent.kind, sent.body)])
    kind = "Malformed" if isinstance(message, bytes) else type(message).__name__
    shown = to_display_json(message)
    fields = shown if isinstance(shown, dict) else {}
    if isinstance(message, Append):
        fields["entries"][:MAX_ITEMS] = [
            {"term": each.term, "commands": _commands_in(each)} for each in message.entries[:MAX_ITEMS]
        ]
    keyspace = keyspace_of_group(sent.group)
    return SimulatedMessage(
        sent.time_ns / SECOND_NS, sent.sender, sent.receiver, keyspace, kind, fields, sent.lost
    )


def log_of(replica: Replica) -> list[LogEntry]:
    """Return the entries that a replica with a log has not compacted."""
    core: Any = replica.core
    if isinstance(core, ByzantineCore):
        return [
            LogEntry(each.height, each.round, True, _commands(decode_block_contents(each.block)[1]))
            for each, _ in core.block_store.decisions
        ]
    return [
        LogEntry(index, each.term, index <= core.log.commit, _commands_in(each))
        for index, each in enumerate(core.log.entries, core.log.base + 1)
    ]


def _commands_in(entry: Entry) -> list[str]:
    if entry.kind != EntryKind.COMMAND:
        return []
    return _commands(map(decode_batch, decode_proposal(entry.payload).batches))


def _commands(batches: Iterable[Batch]) -> list[str]:
    commands: list[list[bytes]] = []
    for batch in batches:
        commands += [
            *batch.commands,
            *([b"SET", *pair] for pair in zip(batch.keys, batch.values, strict=True)),
        ]
    return [" ".join(map(to_display_json, words)) for words in commands]
