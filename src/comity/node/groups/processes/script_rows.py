"""The rows in which processes keep their scripts. The functions with an `engine` block.

    s           the index: an `Entry` for each script, oldest first
    t  SHA-1    the text of a script

They share the namespace of the messages. Every commit checks and rewrites the index, so it lists exactly the
texts that exist, and a commit that arrives late has no effect. A driver without transactions stores nothing.
"""

from collections.abc import Collection, Sequence
from typing import cast

import msgspec

from comity.keyspaces.backends.datasets import MESSAGES_PREFIX
from comity.node.groups.processes.quota import find_shortage, read_quota_use
from comity.protocols.engine.contract import (
    ANY,
    Commit,
    Engine,
    Full,
    Range,
    Row,
    Space,
    TransactionalEngine,
    end_of,
)
from comity.units import MIB

INDEX, TEXTS = b"s", b"t"
MAX_SCRIPTS, MAX_BYTES = 1000, 16 * MIB


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """A stored script."""

    sha: bytes
    size_bytes: int
    # Whether it came with SCRIPT LOAD, and not only with EVAL.
    is_loaded: bool


class ScriptRows:
    """The scripts of the processes whose database 0 has the namespace `keys_space`."""

    def __init__(self, keys_space: str) -> None:
        self._space = Space(MESSAGES_PREFIX + keys_space, 0)

    def listed(self, engine: Engine) -> set[bytes]:
        """Return the SHA-1 of every script."""
        entries = self._index(engine)[0] if engine.abilities.transaction_rows else None
        return {each.sha for each in entries or ()}

    def texts(self, shas: Collection[bytes], engine: Engine) -> list[bytes]:
        """Return those of these scripts that are stored."""
        if not engine.abilities.transaction_rows:
            return []
        places = [TEXTS + sha for sha in sorted(shas if len(shas) == 1 else self.listed(engine) & {*shas})]
        rows: list[Row] = []
        while unread := places[len(rows) :]:
            rows += engine.read(self._space, unread[: engine.abilities.keys_at_once])
        return [row.value for row in rows if row.value is not None]

    def store(self, new: Entry, text: bytes, engine: Engine) -> bool:
        """Add a script, and delete those that it displaces. Return False if that needs another call."""
        abilities = engine.abilities
        if not abilities.transaction_rows or len(text) > abilities.value_bytes:
            return True
        entries, version = self._index(engine)
        if entries is None:
            self.clear(engine)
            return False
        # A script that is loaded again moves to the end only if it could soon be displaced.
        if new in _kept(entries, MAX_SCRIPTS // 2, MAX_BYTES // 2):
            return True
        if not new.is_loaded and any(each.sha == new.sha for each in entries):
            return True
        others = [each for each in entries if each.sha != new.sha]
        kept = _kept([*others, new], MAX_SCRIPTS, MAX_BYTES)
        if new not in kept:
            return True
        if shortage := find_shortage(read_quota_use(engine)):
            raise Full(shortage)
        displaced, room = [each for each in others if each not in kept], abilities.transaction_rows - 2
        rows = [Row(TEXTS + each.sha, None, ANY) for each in displaced[:room]]
        if len(displaced) > room:
            self._commit(engine, version, [each for each in entries if each not in displaced[:room]], rows)
            return False
        rows.append(Row(TEXTS + new.sha, text, ANY))
        return self._commit(engine, version, [each for each in (*others, new) if each in kept], rows)

    def clear(self, engine: Engine) -> bool:
        """Delete all scripts. Return False if that needs another call."""
        if not engine.abilities.transaction_rows:
            return True
        return self._commit(engine, self._index(engine)[1], [], [], [Range(TEXTS, end_of(TEXTS))])

    def _index(self, engine: Engine) -> tuple[list[Entry] | None, int]:
        """Return the entries, or None if they are unreadable, and the version of their row."""
        (row,) = engine.read(self._space, [INDEX])
        try:
            return msgspec.msgpack.decode(row.value, type=list[Entry]) if row.value else [], row.version
        except msgspec.MsgspecError:
            return None, row.version

    def _commit(
        self,
        engine: Engine,
        version: int,
        entries: list[Entry],
        rows: list[Row],
        cleared: Sequence[Range] = (),
    ) -> bool:
        index = Row(INDEX, msgspec.msgpack.encode(entries), ANY)
        commit = Commit({INDEX: version}, (), cleared, [index, *rows])
        return not cast("TransactionalEngine", engine).commit(self._space, commit)


def _kept(entries: list[Entry], most: int, bytes_left: int) -> set[Entry]:
    """Return the entries that fit into these limits. Loaded scripts go first, and then the newest."""
    kept = set()
    for entry in sorted(entries, key=lambda each: each.is_loaded)[::-1][:most]:
        if (bytes_left := bytes_left - entry.size_bytes) < 0:
            break
        kept.add(entry)
    return kept
