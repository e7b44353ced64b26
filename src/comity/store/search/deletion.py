"""The internal command with which FT.DROPINDEX DD deletes a shard's documents, a few in each log entry."""

from collections.abc import Sequence

import msgspec

from comity.store.command import command
from comity.store.compat.replies import bulk
from comity.store.errors import CommandError
from comity.store.old_formats import WITH_OVERSIZED_DOCUMENTS, WITH_SEARCH
from comity.store.search.extraction import covers, extract, may_be_document
from comity.store.search.pages import State, payload_of
from comity.store.search.text.stems import unstemmed
from comity.store.state.context import CommandContext
from comity.store.state.index_definition import Definition
from comity.store.values.rows import encode
from comity.store.values.value import Value

DELETE = b"COMITY.DELETEDOCS"
MOVED = b"MOVED"
STEP_DOCUMENTS, STEP_BYTES = 128, 128 << 10
"""One command ends after this many documents, or once their indexed values have this size."""
OVERSIZED_BYTES = 4 << 10
"""What a key that may be an oversized document counts for."""


class _Request(msgspec.Struct, array_like=True):
    number: int
    first_key: bytes
    skipped_prefixes: tuple[bytes, ...]
    version: int
    is_oversized: bool = False
    """Whether to delete the documents that are too large for the trees instead. Since format 17."""


class Step(msgspec.Struct, array_like=True):
    """The result of one command."""

    state: State
    next_key: bytes | None = None
    """The key at which the next command continues, or None if no document is left."""
    has_failed_keys: bool = False
    """Whether there may be oversized documents."""


_decode_request = msgspec.msgpack.Decoder(_Request).decode
_decode_step = msgspec.msgpack.Decoder(Step).decode


def delete_command(
    number: int, first_key: bytes, skipped_prefixes: Sequence[bytes], version: int, is_oversized: bool = False
) -> list[bytes]:
    """Return the command that deletes some documents of an index, in the order of their keys from `first_key`
    on. The other arguments are described in `shard_search.Scope`.
    """
    return [DELETE, encode(_Request(number, first_key, tuple(skipped_prefixes), version, is_oversized))]


def index_emptied_by(args: list[bytes]) -> int | None:
    """Return the number of the index in a `delete_command`, or None for any other command."""
    return _decode_request(args[1]).number if args[0] == DELETE else None


def decode_step(reply: bytes) -> Step:
    """Decode a reply to `delete_command` that is no error."""
    return _decode_step(payload_of(reply))


def delete_documents(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.DELETEDOCS request: delete the next documents. Stop before one that a transaction has locked."""
    try:
        request = _decode_request(args[1])
    except msgspec.MsgspecError:
        raise CommandError(b"ERR malformed request") from None
    if request.version < ctx.frozen_version:
        raise CommandError(MOVED)
    index = ctx.search_indexes.get(request.number)
    if index is None or not index.is_complete or ctx.search_indexes.is_overdue:
        return bulk(encode((State.UNKNOWN if index is None else State.INDEXING, None)))
    documents = index.failed if request.is_oversized else index.documents
    start = documents.rank(request.first_key)
    span = start, min(start + STEP_DOCUMENTS + 1, len(documents))
    keys, count, size = documents.span_keys(*span), 0, 0
    for key, record in zip(keys[:STEP_DOCUMENTS], documents.span_values(*span), strict=False):
        if size >= STEP_BYTES or ctx.txns.blocks([key], writes=True):
            break
        count, size = count + 1, size + (OVERSIZED_BYTES if request.is_oversized else len(record))
    if keys and not count:
        raise CommandError(MOVED)  # The node waits, and then tries again.
    ctx.charge_visits(count)
    for key in keys[:count]:
        if key.startswith(request.skipped_prefixes):
            continue
        if request.is_oversized:
            if is_document(index.definition, key, (ctx.cell(key) or (None,))[0], ctx.now_ms):
                ctx.delete(key)
        elif _is_document(ctx, index.definition, key):
            ctx.delete(key)
    step = Step(State.READY, keys[count] if count < len(keys) else None, bool(len(index.failed)))
    # The size of a reply counts toward the budget of its entry.
    return bulk(encode(step if ctx.format >= WITH_OVERSIZED_DOCUMENTS else (step.state, step.next_key)))


def _is_document(ctx: CommandContext, definition: Definition, key: bytes) -> bool:
    """Return whether an indexed key is a document now. An index follows a log entry only at its end."""
    value = (ctx.cell(key) or (None,))[0]
    if (
        isinstance(value, Value)
        and key not in ctx.dirty
        and not (value.kind.has_field_ttls and value.metadata)
    ):
        return True  # It is what was indexed, and analysing it again may take long.
    if not isinstance(value, Value) or not covers(definition, key, value):
        return False
    return extract(definition, value, ctx.now_ms, unstemmed) is not None


def is_document(definition: Definition, key: bytes, value: object, now_ms: int) -> bool:
    """Return whether DD deletes a key that has this value."""
    if not isinstance(value, Value) or not covers(definition, key, value):
        return False
    return may_be_document(definition, value, now_ms)


# fmt: off
COMMANDS = (
    command(
        "COMITY.DELETEDOCS request", 2, "write internal", delete_documents, "generic", "7.0.0",
        "Delete some documents of a search index", min_format=WITH_SEARCH, event="del",
    ),
)
# fmt: on
