"""Commands of clients on registers, on their way: a run, its parts, and how several answers become one."""

from __future__ import annotations

from collections import deque

import msgspec

from comity.formats import resp
from comity.node.clients.connection import CommandGroup
from comity.node.runtime.errors import PARTLY
from comity.node.runtime.spans import ActiveSpan


class KeyedRequest(msgspec.Struct, eq=False):
    """A run of commands on registers that is not answered yet."""

    number: int
    run: CommandGroup
    quorums: tuple[int, int]
    answers: list[bytes]
    missing: int
    begun: bool = False
    kept: int = 0
    """Bytes of large answers that wait for the others."""
    in_order: bool = False
    """Whether each operation waits for the one before it."""
    busy: dict[bytes, deque[KeyedSubRequest]] = {}
    """Keys (or all of them as one) with an operation under way, and what waits behind it."""
    asked: dict[int, KeyedSubRequest] = {}
    """The operations under way, by request."""


class KeyedSubRequest(msgspec.Struct, eq=False):
    """One operation: of a command, or of a command on several keys one of them."""

    owner: KeyedRequest
    slot: int
    key: bytes
    args: list[bytes]
    writes: bool
    gather: ReplyMerger | None = None
    position: int = 0
    trace: ActiveSpan | None = None


class ReplyMerger(msgspec.Struct, eq=False):
    """The answers of one command on several keys, and how they become one."""

    name: str
    writes: bool
    answers: list[bytes]
    missing: int

    def reply(self) -> bytes:
        """One answer out of all."""
        if error := error_of(self.answers, self.writes):
            return error
        if self.name == "mget":
            return resp.array(self.answers)
        if self.name == "mset":
            return resp.OK
        return resp.integer(sum(int(answer[1:-2]) for answer in self.answers))


def error_of(answers: list[bytes], writes: bool) -> bytes | None:
    """What to say of a command where some of its parts had an error; None where none had."""
    errors = [answer for answer in answers if answer[:1] == b"-"]
    if not errors:
        return None
    # What says that nothing was done must be true of every part.
    kept = not writes or len(errors) == len(answers)
    whole = kept and not any(answer.startswith(b"-INDETERMINATE") for answer in errors)
    return errors[0] if whole or len(set(answers)) == 1 else PARTLY
