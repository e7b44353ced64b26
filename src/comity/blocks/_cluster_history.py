"""The history of a simulated cluster's commands, in the form of the checkers' `kv` type.

The checker must see everything that happened to a key. A command that it cannot model therefore spoils the
keys that it names, or all keys if it may change others, and no history is returned for a spoiled key.
"""

from collections.abc import Callable, Collection
from typing import Any

from comity.blocks._object_history import ObjectHistory
from comity.checkers import Event, EventType, History, HistoryBuilder, UnsuitableHistory, freeze
from comity.checkers.datatypes import commands as modelled
from comity.formats import phrases
from comity.formats.calls import Command, CommandError, IndeterminateError, argument_bytes
from comity.store import command_table
from comity.store.compat.arguments import NOT_AN_INTEGER, OVERFLOW

MAX_COMMANDS = 100_000
MAX_BYTES = 64 << 20

_HARMLESS = frozenset(
    b"PING ECHO TIME HELLO AUTH INFO ROLE COMMAND WAIT WAITAOF PUBLISH WATCH UNWATCH MULTI EXEC DISCARD QUIT "
    b"RESET CONFIG|GET KEYSPACE|CREATE KEYSPACE|LIST KEYSPACE|INFO KEYSPACE|EXPLAIN KEYSPACE|LEAD "
    b"COMITY.CONSISTENCY COMITY.QUORUM COMITY.SESSION COMITY.STATUS".split()
)
"""The commands that change no key, and leave the meaning of later commands as it is."""
_DIVERTING = frozenset(b"SELECT CLIENT SUBSCRIBE PSUBSCRIBE SSUBSCRIBE MONITOR".split())
"""After these, a connection's replies may be about another database, or about no command."""
_ERRORS_ABOUT_THE_VALUE = (NOT_AN_INTEGER.decode(), OVERFLOW.decode())
"""Redis's errors that reveal something about a key, as a read does."""


class CommandHistory:
    """Records the commands of all connections."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self._now_ns = now_ns
        self._events: list[Event] = []
        self._commands = self._bytes = 0
        self._spoiled: dict[bytes, str] = {}
        """For each key without a history, the reason."""
        self._all_spoiled = ""
        self._objects: dict[bytes, ObjectHistory] = {}
        self._command_keys: set[bytes] = set()

    def invoke(self, words: list[bytes], after: str) -> Event | None:
        """Record that a command is sent, and return its invocation if it is modelled.

        `after` names the earlier command, such as MULTI, that changes the meaning of this one, or is "".
        """
        while after and (nested := command_table.nested_command(words)):
            words = nested
        name, entry = words[0].upper(), command_table.find(words[0])
        if self._all_spoiled or entry is None or not command_table.arity_fits(entry, len(words)):
            return None
        if _HARMLESS & {name, b"|".join(words[:2]).upper()} or name in _DIVERTING:
            return None
        reason = f"the checker cannot model {_shown(words)}" + (after and f" after {after}")
        keys = command_table.keys_of(entry, words)
        if "script" in entry.flags or not (keys or "readonly" in entry.flags):
            self._all_spoiled = reason
        if not keys:
            return None
        self._commands += 1
        self._command_keys.update(keys)
        self._count(sum(map(len, words)))
        if after or (invocation := self._invocation(words)) is None:
            self._spoiled |= dict.fromkeys((key for key in keys if key not in self._spoiled), reason)
            return None
        self._events.append(invocation)
        return invocation

    def leave_out(self, command: Command, sender: str) -> None:
        """Spoil the keys of a command that is sent past the history, and that uses no other keys."""
        words = list(map(argument_bytes, command))
        for key in command_table.keys_of(command_table.TABLE[words[0].upper()], words):
            self._spoiled.setdefault(key, f"{sender} uses it")

    def spoil_all(self, reason: str) -> None:
        """Give no history any more, because unknown commands are sent past it."""
        self._all_spoiled = self._all_spoiled or reason

    def of_object(self, name: str) -> ObjectHistory:
        """Return the recorder for a replicated object's calls. Its own commands are sent past the history."""
        return self._objects.setdefault(name.encode(), ObjectHistory(name, self._events.append, self._now_ns))

    def complete(self, invocation: Event, reply: Any) -> None:
        """Record a reply. A command that never gets one has an unknown outcome."""
        kind, value = EventType.OK, reply
        if isinstance(reply, bytes):
            value = reply.decode(errors="surrogateescape")
            self._count(len(reply))
        elif isinstance(reply, IndeterminateError) or str(reply).startswith(phrases.INTERNAL_ERROR):
            kind, value = EventType.INFO, invocation.value
        elif isinstance(reply, CommandError):
            is_read = str(reply) in _ERRORS_ABOUT_THE_VALUE
            kind, value = (kind, {"error": str(reply)}) if is_read else (EventType.FAIL, invocation.value)
        self._events.append(
            Event(invocation.process, kind, invocation.f, invocation.key, freeze(value), self._now_ns())
        )

    def history(self, keys: Collection[bytes]) -> History:
        """Return the history of `keys`. Raises `UnsuitableHistory`.

        The default is the keys of all commands, or else all objects. No data type would fit both.
        """
        if self._all_spoiled:
            raise UnsuitableHistory(f"no key has a complete history: {self._all_spoiled}")
        builder, wanted = HistoryBuilder(), set(keys or self._command_keys or self._objects)
        for key in (*(keys or self._spoiled), *self._objects):
            if key in wanted and (reason := self._why_incomplete(key)):
                raise UnsuitableHistory(
                    f"the history of {_shown([key])} is incomplete: {reason}. Pass other keys"
                )
        for event in self._events:
            if event.key.encode() in wanted:
                builder.add(event)
        return builder.build()

    def _why_incomplete(self, key: bytes) -> str:
        if key not in self._objects:
            return self._spoiled.get(key, "")
        if key in self._command_keys:
            return "both a command and a replicated object use it"
        return self._objects[key].spoiled

    def _invocation(self, words: list[bytes]) -> Event | None:
        try:
            name, key, *arguments = (word.decode() for word in words)
            modelled.command(name.upper(), arguments)
        except UnicodeDecodeError, modelled.BadArguments:
            return None
        return Event(self._commands, EventType.INVOKE, name.upper(), key, tuple(arguments), self._now_ns())

    def _count(self, size: int) -> None:
        self._bytes += size
        if self._commands > MAX_COMMANDS or self._bytes > MAX_BYTES:
            self._all_spoiled = f"it ends after {MAX_COMMANDS:,} commands or {MAX_BYTES >> 20} MiB"


def diverts(words: list[bytes]) -> bool:
    """Return whether the history must distrust this command and all later ones on its connection."""
    return words[0].upper() in _DIVERTING


def _shown(words: list[bytes]) -> str:
    return repr(b" ".join(word[:30] for word in words[:6]).decode(errors="backslashreplace"))
