"""Sends only the edits of a large value, so that the cost of a change does not depend on the value's size.

After a value has been copied whole, a `Journal` records its edits in the local copy, and its data type turns
them into ordinary commands. Whenever anything is in doubt, the value is copied whole again.
"""

import os
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from comity.ops.follow.source import Stored
from comity.ops.transfer.connection import Command, is_error
from comity.store.commands.patches import is_large
from comity.store.types.data_type import CannotEditError, Edited
from comity.store.types.registry import type_of
from comity.store.values.journal import Journal
from comity.store.values.value import Value

MAX_TRACKED_KEYS = 20_000
"""Beyond this, the smaller half of the tracked values is forgotten."""
MAX_EDITS = 200_000
MAX_COMMAND_BYTES = 32 << 20
"""A value is copied whole if it has more than `MAX_EDITS` unsent edits, or their commands exceed this."""
EXPIRY_MARGIN_MS = 2000
"""A key that expires this soon may be gone from the destination, whose clock may be ahead."""


class Edits(NamedTuple):
    """The commands that update a key. They must be executed at most once."""

    commands: list[Command]
    """The first asks whether the key exists, and the last for its length."""
    length: int | None
    """The length that the value must have afterwards, or None if that is not known."""
    has_other_expiry: bool
    """Whether the destination's key has an expiry time that no longer applies, and may be gone by now."""

    @property
    def is_one_write(self) -> bool:
        """Whether the commands are atomic without a transaction."""
        return len(self.commands[1:-1]) <= 1

    def have_arrived(self, replies: Sequence[Any] | None) -> bool:
        """Return whether the replies, or None for an unknown outcome, show that the key is up to date."""
        if replies is None or any(map(is_error, replies)):
            return False
        return replies[0] == 1 and self.length in (None, replies[-1])


class _Sent(NamedTuple):
    """A value's state when it was last sent, and the journal of its edits since."""

    journals: dict[int, Journal]
    collection_id: int
    journal: Journal
    metadata: Any
    length: int
    weight: int
    expires_ms: int


class EditTracker:
    """Records the edits of the large values that the destination has."""

    def __init__(self) -> None:
        self._sent: dict[tuple[int, bytes], _Sent] = {}
        self._marker = b"comity-import:" + os.urandom(16).hex().encode()

    def track(self, database: int, key: bytes, stored: Stored | None) -> None:
        """Note that the destination has, or is being sent, the present state of a key."""
        self.forget_key(database, key)
        if stored is None or stored.rejection:
            return
        value, _, expires_ms = stored.cell
        if not is_large(value) or type_of(value).edit_commands is None:
            return
        if len(self._sent) >= MAX_TRACKED_KEYS:
            for name in sorted(self._sent, key=lambda name: self._sent[name].weight)[: len(self._sent) // 2]:
                self.forget_key(*name)
        journals, number, length = value.rows.rows.journals, value.rows.collection_id, _length(value)
        journal = journals[number] = Journal(value.element_count, length)
        journal.max_edits = min(journal.max_edits, MAX_EDITS)
        sent = _Sent(journals, number, journal, value.metadata, length, value.weight, expires_ms)
        self._sent[database, key] = sent

    def take(self, database: int, key: bytes, stored: Stored | None) -> Edits | None:
        """Return the edits of a key since it was last sent, or None if it must be copied whole."""
        if stored is None or stored.rejection or (sent := self._sent.get((database, key))) is None:
            return None
        value, _, expires_ms = stored.cell
        if value.__class__ is not Value or sent.journal.overflowed:
            return None
        if value.rows.rows.journals.get(value.rows.collection_id) is not sent.journal:
            return None  # It is another value, or has been tracked under another name meanwhile.
        horizon_ms = time.time() * 1000 + EXPIRY_MARGIN_MS
        if 0 < sent.expires_ms <= horizon_ms or 0 < expires_ms <= horizon_ms:
            return None
        try:
            commands = _commands(Edited(key, value, sent.journal, sent.metadata, sent.length, self._marker))
        except CannotEditError:
            return None
        if expires_ms:
            commands.append((b"PEXPIREAT", key, b"%d" % expires_ms))
        elif sent.expires_ms:
            commands.append((b"PERSIST", key))
        self.track(database, key, stored)
        commands = [(b"EXISTS", key), *commands, type_of(value).preview.length_read(key)]
        has_expiring_fields = value.kind.has_field_ttls and len(value.trees) > 1
        has_exact_length = type_of(value).copying.has_exact_length
        is_exact = not has_expiring_fields and (has_exact_length is None or has_exact_length(value))
        length = _length(value) if is_exact else None
        return Edits(commands, length, sent.expires_ms not in (0, expires_ms))

    def forget_key(self, database: int, key: bytes) -> None:
        """Stop recording a key, so that it is next copied whole."""
        sent = self._sent.pop((database, key), None)
        if sent and sent.journals.get(sent.collection_id) is sent.journal:
            del sent.journals[sent.collection_id]

    def forget(self, database: int) -> None:
        """Stop recording the keys of a database."""
        for name in [name for name in self._sent if name[0] == database]:
            self.forget_key(*name)


def _length(value: Value) -> int:
    return int(value.metadata) if value.kind.is_string else len(value.trees[0])


def _commands(edited: Edited) -> list[Command]:
    edit_commands = type_of(edited.value).edit_commands
    assert edit_commands is not None
    commands, size = [], 0
    for command in edit_commands(edited):
        commands.append(command)
        size += sum(map(len, command))
        if size > MAX_COMMAND_BYTES:
            raise CannotEditError
    return commands
