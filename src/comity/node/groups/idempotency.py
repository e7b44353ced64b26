"""Numbers for commands that other nodes carry out: so they can be sent again where nobody knows what became
of them, as a client can send a `CLIENT ONCE`."""

from __future__ import annotations

import msgspec

from comity.formats.resp import OK
from comity.node.clients.command_info import LOG, READ
from comity.node.clients.connection import CommandGroup
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import INDETERMINATE, MOVED
from comity.node.runtime.spans import ActiveSpan
from comity.store.client_sessions import UNKNOWN_CLIENT
from comity.store.commands import two_phase

FORGOTTEN = b"-" + UNKNOWN_CLIENT + b"\r\n"
IDEMPOTENT = frozenset(command.name for command in two_phase.COMMANDS)
"""Commands of nodes that may be sent as often as one likes."""
OURS = frozenset({"script", "internal"})
"""Commands that no client can number."""
NOT_DONE = (b"-TRYAGAIN", b"-CLUSTERDOWN", b"-LOADING", b"-MISCONF", b"-OOM", b"-NOPERM", b"-NOAUTH")
"""Refusals of a node: its log has not heard of the command."""
BY_A_NODE = b"node:"
"""So begin the names that nodes give."""
MOST = 16
"""Of longer runs it is told what is not known: to number each command would cost too much."""


def was_sent(args: list[bytes]) -> bool:
    """Whether a node has given this command a name, and has sent it to others."""
    return args[0] == b"CLIENT" and len(args) > 4 and args[2].startswith(BY_A_NODE)


class InflightRequest(msgspec.Struct, eq=False):
    """A run that another node was given. commands: as they were sent. names: given to them. repeatable:
    whether it does no harm to send them again; repeated: whether that was done. choosy: whether another node
    could carry them out."""

    run: CommandGroup
    target: int
    commands: list[list[bytes]]
    names: list[tuple[int, int]] = []
    repeatable: bool = False
    repeated: bool = False
    choosy: bool = False
    trace: ActiveSpan | None = None

    def certain(self, replies: list[bytes]) -> list[bytes]:
        """What is known by these answers. A node that refuses a write tells of itself: where another one was
        given it before, that may have done it."""
        if not self.repeated or len(replies) != len(self.run.looked):
            return replies
        return [
            INDETERMINATE if route.kind != READ and reply.startswith(NOT_DONE) and reply != MOVED else reply
            for (route, _, _), reply in zip(self.run.looked, replies, strict=True)
        ]


class ProxyRequestIds:
    """Names under which the commands of one node's clients are known to the logs of others."""

    def __init__(self, context: NodeContext) -> None:
        self.context = context
        self._secret = context.draw(8).hex().encode()
        self._free: list[tuple[int, int]] = []
        """Names, and how often each was used."""
        self._made = 0

    def ask(self, run: CommandGroup, target: int, logged: bool) -> InflightRequest:
        """A run as it is sent. logged: whether there is a log that knows such names."""
        kinds = [route.kind for route, _, _ in run.looked if OURS.isdisjoint(route.command.flags)]
        if len(kinds) != len(run.commands) or run.connection.importing:
            return InflightRequest(run, target, run.commands, repeatable=run.commands[0][0] in IDEMPOTENT)
        if LOG not in kinds:
            return InflightRequest(run, target, run.commands, repeatable=logged or set(kinds) <= {READ})
        if not logged or kinds.count(LOG) > MOST:
            return InflightRequest(run, target, run.commands)
        asked = InflightRequest(run, target, [], repeatable=True)
        for kind, args in zip(kinds, run.commands, strict=True):
            asked.commands.append(self._numbered(asked, args) if kind == LOG else args)
        return asked

    def _numbered(self, asked: InflightRequest, args: list[bytes]) -> list[bytes]:
        if not self._free:
            self._made += 1
            self._free.append((self._made, 0))
        name, used = self._free.pop()
        asked.names.append((name, used + 1))
        client = b"%b%b:%d" % (BY_A_NODE, self._secret, name)
        return [b"CLIENT", b"ONCE", client, b"%d" % (used + 1), *args]

    def answered(self, asked: InflightRequest, replies: list[bytes]) -> bool:
        """Let its names be used again, where nothing of it can still be under way. Whether it was done: a log
        forgets names that it has not heard for long, and then does nothing."""
        if asked.repeated or not asked.names:
            return True
        if replies == [FORGOTTEN]:
            return False
        if replies == [OK]:
            self._free += asked.names
            return True
        looked = zip(asked.run.looked, replies, strict=False)
        answers = [reply for (route, _, _), reply in looked if route.kind == LOG]
        for (name, used), reply in zip(asked.names, answers, strict=False):
            # Each name that is given up stays in the log's memory of clients, which is not for these alone.
            known = used > 1 or not reply.startswith(NOT_DONE)
            if known and not reply.startswith(b"-INDETERMINATE"):
                self._free.append((name, used))
        return True
