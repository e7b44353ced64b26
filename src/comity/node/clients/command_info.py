"""Which way a command goes: through the log, as a read, or answered on the spot."""

from __future__ import annotations

from comity.formats.versions import FIRST, REQUIRES_FINALIZE
from comity.store.command import RANGED
from comity.store.command_table import TABLE, Command

HERE = 0
LOG = 1
READ = 2
"""The kinds of routes, and what the unanswered commands of a connection are."""
ADDS = 3
"""What a command does that goes through the log, and may make the data larger."""
REMOVES = 4
"""The index in `GroupHandle.cached_rejections` for a write that only removes data, see `removals`."""


class CommandInfo:
    """A command of the table with what the dispatcher asks of it, ready to hand."""

    __slots__ = (
        "calls",
        "command",
        "does",
        "everywhere",
        "failed",
        "first_key",
        "kind",
        "least",
        "most",
        "name",
        "nests",
        "only_first",
        "ranged",
        "rejected",
        "scripted",
        "waits",
    )

    def __init__(self, command: Command) -> None:
        self.command = command
        self.name = command.name.decode().lower()
        self.least = abs(command.arity)
        self.most = command.arity if command.arity > 0 else 1 << 62
        self.first_key = command.first_key
        alone = command.last_key == command.first_key and "stores" not in command.flags
        self.ranged = command.tips == (RANGED,)
        """Whether it is about the keys from one up to another."""
        self.only_first = command.first_key > 0 and alone and not self.ranged
        self.waits = "blocking" in command.flags
        self.scripted = "script" in command.flags
        self.nests = command.name == b"EXEC"
        """Whether its reply contains the replies of other commands."""
        self.calls = 0
        self.rejected = 0
        """How often it was not begun."""
        self.failed = 0
        """How often the answer was an error."""
        if "connection" in command.flags:
            self.kind = HERE
        elif not {"write", "timed", "script"}.isdisjoint(command.flags):
            self.kind = LOG
        else:
            self.kind = READ
        policies = [tip for tip in command.tips if tip.startswith("request_policy")]
        self.everywhere = bool(policies) and not command.first_key and self.kind != HERE
        """Whether it is about all keys."""
        self.does = ADDS if self.kind == LOG and "denyoom" in command.flags else self.kind
        """The kind, and ADDS."""


class CommandIndex:
    """The routes that all members of the cluster know, found by the bytes a client sent."""

    def __init__(self) -> None:
        self._all = {
            name: CommandInfo(command) for name, command in TABLE.items() if "internal" not in command.flags
        }
        self.learn(FIRST)

    def learn(self, number: int) -> None:
        """The cluster has that format now: its logs may have the commands that came with it."""
        self.format = number
        self.by_name = {name: route for name, route in self._all.items() if route.command.format <= number}
        self.spelled = self.by_name | {name.lower(): route for name, route in self.by_name.items()}
        """By the names as nearly everybody spells them."""

    def objection(self, name: bytes) -> str:
        """Why a command of this version is not possible yet; "" where it is none."""
        route = self._all.get(name.upper())
        if route is None or route.command.format <= self.format:
            return ""
        return f"ERR '{route.name}' {REQUIRES_FINALIZE}"

    def find(self, name: bytes) -> CommandInfo | None:
        """The route of a command in any letter case; None if there is no such command."""
        return self.spelled.get(name) or self.by_name.get(name.upper())
