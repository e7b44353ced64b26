"""Replays stream commands, which record the time, and those of Redis 8 that comity does not have."""

from comity.formats.resp import OK
from comity.ops.importer.aof.scratch import ScratchDatabase
from comity.store.engines.layout import EXPIRES_MS
from comity.store.types.streams.dumping import INT64_LIMIT, OWNER_OF_RELEASED


def execute_at(database: ScratchDatabase, args: list[bytes], key: bytes, now_ms: int) -> bytes:
    """Execute a command on one key at the time `now_ms`, without letting the key expire."""
    cell = database.cell(key)
    if cell is None or not 0 < cell[EXPIRES_MS] <= now_ms:
        return database.execute(args, now_ms)
    database.execute([b"PERSIST", key])
    reply = database.execute(args, now_ms)
    database.execute([b"PEXPIREAT", key, b"%d" % cell[EXPIRES_MS]])
    return reply


def release_entries(database: ScratchDatabase, args: list[bytes], now_ms: int) -> bytes:
    """Replay `XNACK key group mode IDS count id... [RETRYCOUNT count] [FORCE]` as RESTORE treats its result.

    Raise `ValueError` or `IndexError` for a malformed command.
    """
    key, group, mode = args[1], args[2], args[3].upper()
    end = 6 + int(args[5])
    options = [word.upper() for word in args[end:]]
    for entry_id in args[6:end]:
        pending = database.query(b"XPENDING", key, group, entry_id, entry_id, b"1")
        if not isinstance(pending, list):
            return f"-{pending}\r\n".encode()
        if not pending and b"FORCE" not in options:
            continue
        deliveries = pending[0][3] if pending else 0
        deliveries = {b"SILENT": max(deliveries - 1, 0), b"FATAL": INT64_LIMIT - 1}.get(mode, deliveries)
        if b"RETRYCOUNT" in options:
            deliveries = int(options[options.index(b"RETRYCOUNT") + 1])
        claim = [b"XCLAIM", key, group, OWNER_OF_RELEASED, b"0", entry_id, b"TIME", b"0", b"FORCE", b"JUSTID"]
        reply = execute_at(database, [*claim, b"RETRYCOUNT", b"%d" % deliveries], key, now_ms)
        if reply.startswith(b"-"):
            return reply
    return OK
