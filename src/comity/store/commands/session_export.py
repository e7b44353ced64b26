"""COMITY.SESSIONS, which reads a group's client sessions in pages so that SWAPDB can copy them.

A position is one byte for the stage, followed by the client ID or tombstone at which that stage continues.
Tombstones come last, so a session that is evicted between two pages is still found.
"""

from itertools import islice

import msgspec

from comity.formats.versions import FIRST
from comity.store.command import command
from comity.store.commands.migration import IMPORT_SESSIONS
from comity.store.commands.once_receipts import RECEIPT
from comity.store.commands.two_phase import KEEP
from comity.store.compat.replies import bulk
from comity.store.errors import CommandError
from comity.store.sessions.client_sessions import SessionTable, encodable_record
from comity.store.state.context import CommandContext

EXPORT_SESSIONS = b"COMITY.SESSIONS"
FIRST_POSITION = _SESSIONS = b"s"
"""The position of the first page, which is also the stage byte for sessions."""
_TOMBSTONES = b"t"
"""The stage byte for tombstones, the records of evicted sessions."""
UNDECIDED = b"ERR an exactly-once transaction is undecided"
"""Only the controller gets this error, and asks again."""

PAGE_SESSIONS = 1000
PAGE_REPLY_BYTES = 1 << 20
"""A page of sessions ends once their stored replies exceed this many bytes."""
PAGE_TOMBSTONES = 20_000

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[bytes, list[bytes]]).decode


def export_sessions(ctx: CommandContext, args: list[bytes]) -> bytes:
    """COMITY.SESSIONS position: return the next position, and the command that imports this page.

    Fail while a prepared transaction has a reply to store, because its client may already have that reply.
    """
    if any(args[:1] in ([KEEP], [RECEIPT]) for vote in ctx.txns.votes.values() for args in vote.effects):
        raise CommandError(UNDECIDED)
    stage, start = args[1][:1], args[1][1:]
    records: list[tuple[bytes, object]] = []
    tombstones: list[bytes] = []
    if stage == _SESSIONS:
        records, following = _page_of_sessions(ctx.clients, start)
    else:
        following = _TOMBSTONES
    if following == _TOMBSTONES:
        start, expired = start if stage == _TOMBSTONES else b"", ctx.clients.expired
        tombstones = list(islice(expired.flushed_tombstones(start), PAGE_TOMBSTONES))
        following = _TOMBSTONES + tombstones[-1] + b"\0" if len(tombstones) == PAGE_TOMBSTONES else b""
        if not start:
            tombstones += expired.unflushed_tombstones()
    imports = [IMPORT_SESSIONS, _encode(records), _encode(tombstones)] if records or tombstones else []
    return bulk(_encode((following, imports)))


def _page_of_sessions(table: SessionTable, start: bytes) -> tuple[list[tuple[bytes, object]], bytes]:
    """Return the sessions from the client ID `start` on, and the position after them."""
    records: list[tuple[bytes, object]] = []
    size = 0
    for client in sorted([client for client in table.rows if client >= start]):
        if len(records) == PAGE_SESSIONS or size > PAGE_REPLY_BYTES:
            return records, _SESSIONS + client
        row = table.rows[client]
        records.append((client, encodable_record(row.record())))
        size += row.reply_bytes + (0 if row.receipts is None else row.receipts.reply_bytes)
    return records, _TOMBSTONES


def decode_page(reply: bytes) -> tuple[bytes, list[bytes]]:
    """Return the next position, which is empty after the last page, and the import command, which is empty
    for an empty page.
    """
    return _decode(reply.partition(b"\r\n")[2][:-2])


# fmt: off
COMMANDS = (
    command(
        "COMITY.SESSIONS position", 2, "readonly internal", export_sessions, "comity", "7.0.0",
        "Return a page of client sessions", min_format=FIRST,
    ),
)
# fmt: on
