"""Replays the JSON commands that another server has logged.

The modules of Redis and Valkey, and their versions, differ in paths, arithmetic and many edge cases. So only
whole documents are taken on trust. Where the server cannot be asked, so are the plainest edits.
"""

import re

from comity.formats.resp import OK
from comity.store.types.data_type import Replayer
from comity.store.types.json.documents import LOST_DIGITS, loses_digits

ROOTS = (b"$", b".")
OTHER_RULES = "the JSON modules of Redis and Valkey differ in what %s does"
ROUNDED_FLOATS = "FPHA makes the server round the floats in arrays"

_SETTERS, _DELETERS = (b"JSON.SET", b"JSON.MSET"), (b"JSON.DEL", b"JSON.FORGET")
_PLAIN_EDITS = (
    *_SETTERS,
    *_DELETERS,
    b"JSON.ARRAPPEND",
    b"JSON.STRAPPEND",
    b"JSON.TOGGLE",
    b"JSON.NUMINCRBY",
)
_PLAIN_PATH = re.compile(rb"\.|(\$|[A-Za-z_]\w*)?(\.[A-Za-z_]\w*|\[\d+\])*")
_PLAIN_REPLY = re.compile(rb"(\*1\r\n|\$\d+\r\n)?(\+OK|true|false|:\d+|\[?-?\d{1,15}\]?)\r\n")
"""The reply to an edit that has found its one value, and has computed no fraction or large number."""


def replay(database: Replayer, args: list[bytes]) -> bytes:
    """See `Copying.replay`."""
    name, path = args[0], args[2] if args[2:] else ROOTS[0]
    if name in _DELETERS and path in ROOTS:
        return database.run([b"DEL", args[1]])  # It may be a document that could not be imported.
    if name == b"JSON.SET":
        reply = _set(database, args)
    else:
        reply = _delete_part(database, args) if name in _DELETERS else database.run(args)
    if reply.startswith(b"-") and not database.can_reread:
        return reply  # The keys are rejected.
    is_trusted = not database.can_reread and name in _PLAIN_EDITS and _PLAIN_REPLY.fullmatch(reply)
    edits = [[args[1], path, *args[3:]]]
    if name == b"JSON.MSET":
        edits = [args[at : at + 3] for at in range(1, len(args) - 2, 3)]
    for key, path, *values in edits:
        if any(map(loses_digits, values)):
            database.doubt(key, LOST_DIGITS)
        elif not ((name in _SETTERS and path in ROOTS) or (is_trusted and _PLAIN_PATH.fullmatch(path))):
            database.doubt(key, OTHER_RULES % name.decode())
    return reply


def _set(database: Replayer, args: list[bytes]) -> bytes:
    """Execute JSON.SET. A whole new document also replaces one that could not be imported."""
    key = args[1]
    hint = next((at for at in range(4, len(args)) if args[at].upper() == b"FPHA"), len(args))
    if args[2] in ROOTS and database.is_rejected(key):
        database.replace(key, database.expiry_ms(key) or 0, args[:4])
        reply = OK
    else:
        reply = database.run(args[:hint] + args[hint + 2 :])
    if args[hint:]:
        database.doubt(key, ROUNDED_FLOATS)
    return reply


def _delete_part(database: Replayer, args: list[bytes]) -> bytes:
    """Execute JSON.DEL. Only Redis 8, like comity, deletes the key of a document that becomes empty."""
    key = args[1]
    if database.redis_version >= 8 or (expires_ms := database.expiry_ms(key)) is None:
        return database.run(args)
    empty = b"[]" if b"array" in database.run([b"JSON.TYPE", key]) else b"{}"
    reply = database.run(args)
    if database.expiry_ms(key) is None:
        database.replace(key, expires_ms, (b"JSON.SET", key, b"$", empty))
        if not database.redis_version:
            database.doubt(key, OTHER_RULES % args[0].decode())
    return reply
