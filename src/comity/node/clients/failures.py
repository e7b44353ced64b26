"""Counts the failed commands of a node's clients by command and error message, for the dashboard."""

import re
from collections import Counter
from collections.abc import Sequence

from comity.formats.escaping import TRUNCATION_MARK, escape
from comity.node.clients.command_info import without_once
from comity.node.clients.connection import Connection
from comity.node.clients.descriptions import GAP, UNKNOWN, describe_command, describe_error, error_code
from comity.node.clients.own_traffic import HANDSHAKE, sender_of
from comity.node.clients.secret_arguments import redacted_command
from comity.node.clients.wording import reworded
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages.core import Failure, FailureCase
from comity.store.command_table import INTERNAL, arity_fits, find, keys_of

MAX_KINDS = 50
"""The number of different failures that are kept. The one that occurred least recently is dropped."""
MAX_CASES = 10
"""Likewise, the number of different keys and replies that are kept of each kind."""
MAX_TEXT_BYTES = 256
"""The length to which the keys and the reply of a case are cut."""
MAX_KEYS = 16
_NAME_END = re.compile(rb"[^\w.-]")
"""What follows a mistyped name in the same word may be its password."""

Tally = tuple[int, int, str]
"""A count, with the time and the client of the latest occurrence."""


class FailureLog:
    """The recent kinds of failure on one node. Only their cases hold keys and values."""

    def __init__(self, context: NodeContext) -> None:
        self.context = context
        self.handshake_errors: Counter[str] = Counter()
        """The number of rejected optional handshakes and commands of the key browser, by error code."""
        self._kinds: dict[tuple[str, str, str], Tally] = {}
        """By (command, error, sender), least recent first."""
        self._cases: dict[tuple[str, str, str], dict[tuple[bytes, bytes], Tally]] = {}
        """For each kind that applications have caused, by (keys, reply), least recent first."""

    def add(self, connection: Connection, args: Sequence[bytes], reply: bytes, name: str = "") -> None:
        """Count an error reply. For `name`, see `describe_command`."""
        if connection.number < 0:
            return  # The node that the client is connected to counts a proxied command.
        connection.note_error(self.context.now_ns)
        sender = sender_of(connection, args)
        if sender == HANDSHAKE or connection.is_own:
            self.handshake_errors[error_code(reply)] += 1
        command, error = describe_command(args, name), describe_error(reply)
        kind = command, error, sender
        if dropped := self._count(self._kinds, kind, MAX_KINDS, connection):
            self._cases.pop(dropped, None)
        if not sender:
            keys, cause = _keys_and_cause(args, reply, command, error)
            case = keys[: MAX_TEXT_BYTES + 1], cause[: MAX_TEXT_BYTES + 1]
            self._count(self._cases.setdefault(kind, {}), case, MAX_CASES, connection)

    def _count[T](self, tallies: dict[T, Tally], item: T, limit: int, connection: Connection) -> T | None:
        """Count an item as the most recent one, and return the item that has made room for it, if any."""
        count = tallies.pop(item, (0,))[0]
        tallies[item] = count + 1, self.context.wall_ms, connection.address
        if len(tallies) <= limit:
            return None
        del tallies[oldest := next(iter(tallies))]
        return oldest

    def report(self) -> tuple[Failure, ...]:
        """Return the failures, most recent first."""
        return tuple(
            Failure(*kind, *tally, self._cases_of(kind)) for kind, tally in reversed(self._kinds.items())
        )

    def _cases_of(self, kind: tuple[str, str, str]) -> tuple[FailureCase, ...]:
        cases = reversed(self._cases.get(kind, {}).items())
        return tuple(FailureCase(_text(keys), _text(cause), *tally) for (keys, cause), tally in cases)

    def clear(self) -> None:
        """Forget all failures, for CONFIG RESETSTAT."""
        self._kinds.clear()
        self._cases.clear()
        self.handshake_errors.clear()


def _keys_and_cause(args: Sequence[bytes], reply: bytes, command: str, error: str) -> tuple[bytes, bytes]:
    """Return a command's keys and its error. If the reply may quote a password, its description stands in.

    `command` and `error` are the descriptions of `args` and `reply`.
    """
    is_as_sent = bool(args) and args[0] not in INTERNAL
    # Without the arguments, only a command that can have no secret ones passes.
    words = list(without_once(args)) if is_as_sent else [command.encode(), b"", b""]
    if is_as_sent and command.endswith(UNKNOWN):
        mistyped = _NAME_END.split(words[0 if command == UNKNOWN else 1][:MAX_TEXT_BYTES])[0]
        return b"", error.encode().replace(f"'{GAP}'".encode(), b"'%b'" % mistyped, 1)
    entry = find(words[0])
    if entry is None or redacted_command(words) != words:
        return b"", error.encode()
    keys = keys_of(entry, words)[:MAX_KEYS] if is_as_sent and arity_fits(entry, len(words)) else []
    return b" ".join([key[: MAX_TEXT_BYTES + 1] for key in keys]), reworded(reply)[1:].removesuffix(b"\r\n")


def _text(data: bytes) -> str:
    return escape(data[:MAX_TEXT_BYTES]) + (TRUNCATION_MARK if len(data) > MAX_TEXT_BYTES else "")
