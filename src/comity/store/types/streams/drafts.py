"""The script forms of streams.

Replicas apply a script's writes as of the time of its run, so an XADD that was predicted generates the same
ID there.
"""

import msgspec

from comity.store.compat.arguments import recurring_integer
from comity.store.compat.replies import ZERO
from comity.store.script_forms import (
    UNCHANGED,
    Commands,
    Draft,
    Reply,
    ScriptForm,
)
from comity.store.types.streams.references import POLICIES
from comity.store.types.streams.state import MAX_ID_PART, in_whole_nodes, metadata_of
from comity.store.values.value import STREAM, Value


class _Stream(msgspec.Struct):
    """The model of a stream, which leaves out the entries."""

    length: int
    added: int
    """The number of entries ever added."""
    last_ms: int
    last_sequence: int
    """The two parts of the last ID."""


def _stream(draft: Draft) -> _Stream | None:
    """Return the model of an existing stream, or None."""
    value = draft.content
    if type(value) is _Stream:
        return value
    if type(value) is not Value or value.kind is not STREAM:
        return None
    metadata = metadata_of(value)
    last_ms, last_sequence = divmod(int.from_bytes(metadata.last), MAX_ID_PART + 1)
    if last_sequence > MAX_ID_PART // 2:  # The sequence numbers may run out.
        return None
    stream = draft.content = _Stream(len(value.trees[0]), metadata.added, last_ms, last_sequence)
    return stream


def _approximate_max_length(args: list[bytes]) -> int:
    """Return N if the arguments after the key start with `MAXLEN ~ N`, and otherwise 0."""
    return recurring_integer(args[4]) if args[2] == b"MAXLEN" and args[3] == b"~" else 0


def _xadd(draft: Draft, args: list[bytes]) -> Reply | None:
    stream = draft.content
    if type(stream) is not _Stream and (stream := _stream(draft)) is None:
        return None
    if len(args) % 2:
        if args[2] != b"*":
            return None
        stream.length += 1
    elif len(args) > 6 and args[5] == b"*" and (max_length := _approximate_max_length(args)) > 0:
        length = stream.length + 1
        stream.length = length - in_whole_nodes(length - max_length, length, stream.added + 1)
    else:
        return None
    stream.added += 1
    if draft.now_ms > stream.last_ms:
        stream.last_ms, stream.last_sequence = draft.now_ms, 0
    else:
        stream.last_sequence += 1
    return (b"%d-%d" % (stream.last_ms, stream.last_sequence),)


def _xtrim(draft: Draft, args: list[bytes]) -> Reply | None:
    stream = _stream(draft)
    if stream is None or len(args) != 5 or (max_length := _approximate_max_length(args)) <= 0:
        return None
    excess = in_whole_nodes(stream.length - max_length, stream.length, stream.added)
    stream.length -= excess
    return excess or UNCHANGED


def _xadd_id_index(args: list[bytes]) -> int:
    """Return the index of the entry ID in the arguments of XADD."""
    at = 2
    flags = (b"NOMKSTREAM", *POLICIES)
    while (word := args[at].upper()) in (*flags, b"MAXLEN", b"MINID", b"LIMIT"):
        at += 1 if word in flags else 3 if args[at + 1] in (b"=", b"~") else 2
    return at


def _with_generated_id(args: list[bytes], reply: bytes, cluster_format: int) -> Commands:
    if reply[:1] != b"$" or reply[1:2] == b"-":
        return [args]
    at = _xadd_id_index(args)
    return [[*args[:at], reply[reply.index(b"\n") + 1 : -2], *args[at + 1 :]]]


XADD = ScriptForm(_xadd, rewrite=_with_generated_id)
XTRIM = ScriptForm(_xtrim, unchanged_replies=(ZERO,))
