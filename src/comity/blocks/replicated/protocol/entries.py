"""The stored form of a replicated object: one stream, whose entries have the IDs EPOCH-0, EPOCH-1 and so on.

EPOCH is the time at which the stream was created, so it tells an object from an earlier one of the same name.
The second number is the entry's *index*. An entry has one field, whose name is the format version and whose
value is one of these records in MessagePack. Entry 0 is the snapshot of the initial state.
"""

import hashlib

import msgspec

from comity.blocks.replicated.code import Code

WINDOW = 10_000
"""A batch is ignored if its index exceeds its `base` by more than this. A copy can therefore forget a caller
that many entries after its last batch. The number is part of the format.
"""


# -- format 1


class Batch(msgspec.Struct, frozen=True, array_like=True, tag="batch"):
    """Calls of one copy, each an encoded (method, arguments, keyword arguments). A retry repeats it."""

    caller: bytes
    sequence: int
    base: int
    """The index that the caller had applied when it built the batch."""
    calls: list[bytes]
    checkpoint: bool
    """Whether the copies are to compare their states after this entry, unless they are already doing so."""


class Vote(msgspec.Struct, frozen=True, array_like=True, tag="vote"):
    """The digest of one copy's snapshot of the checkpoint at `index`."""

    index: int
    caller: bytes
    digest: bytes


class Snapshot(msgspec.Struct, frozen=True, array_like=True, tag="snapshot"):
    """The state after the entry at `index`. The first one for a checkpoint counts, and ends it."""

    index: int
    state: bytes
    callers: dict[bytes, tuple[int, int]]
    """Caller -> the sequence number and the index of its last applied batch."""

    def digest(self) -> bytes:
        """Return a hash of the contents."""
        return hashlib.sha256(encode(self)).digest()[:16]


# -- format 2


class Upgrade(msgspec.Struct, frozen=True, array_like=True, tag="upgrade"):
    """Ends format 1. Later entries of that format are ignored, and copies that know no other stop here."""


class Join(msgspec.Struct, frozen=True, array_like=True, tag="join"):
    """Registers a copy, or changes its registration. Every other member answers."""

    caller: bytes
    process: str
    code: Code
    has_state: bool
    """False for a copy that waits for a snapshot. It has no vote."""


class Leave(msgspec.Struct, frozen=True, array_like=True, tag="leave"):
    """Removes a member: at its request if `seen` is None, and otherwise if that is still its last entry."""

    member: bytes
    seen: int | None


class Silence(msgspec.Struct, frozen=True, array_like=True, tag="silence"):
    """How long a member has owed an answer since its entry at `seen`. The next copy counts on from there."""

    member: bytes
    seen: int
    seconds: float


class Calls(msgspec.Struct, frozen=True, array_like=True, tag="calls"):
    """Like `Batch`. It is also ignored unless the caller is a member, and no copy has joined since `base`."""

    caller: bytes
    sequence: int
    base: int
    calls: list[bytes]
    methods: list[str]


class Outcome(msgspec.Struct, frozen=True, array_like=True):
    """What the batch at `index` did in one copy. An empty digest says nothing."""

    index: int
    raised: tuple[tuple[int, str], ...]
    """The number of each call that raised an exception, and the name of its type."""
    results: tuple[bytes, ...]
    state: bytes


class Report(msgspec.Struct, frozen=True, array_like=True, tag="report"):
    """Outcomes of the batches after the index `after`. They count only while that is the last decided one."""

    caller: bytes
    after: int
    outcomes: list[Outcome]
    asks: bool = False
    """Whether every other member is to show that it is alive."""


class Checkpoint(msgspec.Struct, frozen=True, array_like=True, tag="checkpoint"):
    """Has the copies compare their states here, if the last checkpoint is still the one at `after`."""

    caller: bytes
    after: int


class Digest(msgspec.Struct, frozen=True, array_like=True, tag="digest"):
    """One copy's vote on the checkpoint at `index`. The digest is empty if the state cannot be encoded."""

    caller: bytes
    index: int
    digest: bytes
    is_author: bool
    """Whether the copy has the code that decided the outcomes since the last snapshot."""
    doubts: bool
    """Whether it has seen a sign that its state is wrong."""


class State(msgspec.Struct, frozen=True, array_like=True, tag="state"):
    """The snapshot that has won the checkpoint at `index`, with its writer's code and the `Ledger`."""

    index: int
    state: bytes
    code: Code
    ledger: bytes


FirstEntry = Batch | Vote | Snapshot
SecondEntry = Upgrade | Join | Leave | Silence | Calls | Report | Checkpoint | Digest | State
Entry = FirstEntry | SecondEntry

encode = msgspec.msgpack.encode
_decoder: msgspec.msgpack.Decoder[Entry] = msgspec.msgpack.Decoder(FirstEntry)
_second_decoder: msgspec.msgpack.Decoder[Entry] = msgspec.msgpack.Decoder(SecondEntry)


def fields_of(entry: Entry) -> tuple[bytes, bytes]:
    """Return the field and the value of a stream entry."""
    return b"1" if isinstance(entry, FirstEntry) else b"2", encode(entry)


def decode(fields: list[bytes]) -> Entry:
    """Decode the fields of a stream entry. Raises `ValueError`."""
    try:
        version, value = fields
        return {b"1": _decoder, b"2": _second_decoder}[version].decode(value)
    except (KeyError, ValueError, msgspec.DecodeError) as error:
        raise ValueError("it was written by a newer version of comity, or by another program") from error


def parse_id(text: bytes) -> tuple[int, int]:
    """Return the epoch and the index in a stream ID."""
    epoch, _, index = text.partition(b"-")
    return int(epoch), int(index)
