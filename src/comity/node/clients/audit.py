"""What people want to know afterwards: who has logged in, what was refused, who has changed how things are.

Values never appear here, nor passwords. The shell writes the lines, each with a hash of all before it
(`comity.security.chain`). How far that is, and its hash, every node tells the others each second, and they
write it into their own lines: what is removed or changed later shows at all of them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from comity.node.clients.command_info import CommandInfo
from comity.node.clients.connection import NOBODY, CommandGroup, Connection
from comity.node.runtime import messages
from comity.node.runtime.config import SECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.protocols.engine.options import has_password
from comity.replica import NEVER
from comity.security.chain import Line
from comity.security.names import name_of, named_by
from comity.security.users import redact_rule
from comity.store.command_table import find_subcommand, keys_of
from comity.store.glob import matcher

START, LOGIN, DENIED, ADMINISTRATION = "start", "login", "denied", "administration"
COMMAND, HEAD, LOST = "command", "head", "lost"
MOST_WAITING = 20_000
"""Lines that the disk has not taken."""
TEXT_BYTES = 512
MOST_REFUSED = 20
"""Lines a second about what was refused to one address."""
HEAD_NS = SECOND_NS
REFUSED = (
    b"-MISCONF the audit log cannot be written: nothing was done; free disk space, or see the "
    b"setting comity-audit-failure\r\n"
)


@dataclass(eq=False)
class AuditTrail:
    """The lines of one node. on: whether anybody wants them."""

    context: NodeContext
    on: bool
    peers: Callable[[], Sequence[int]]
    """The other nodes that can be told."""
    lines: list[Line] = field(default_factory=list)
    """Those that leave with this turn."""
    trouble: str = ""
    """Why they cannot be written."""
    wanted: dict[str, Callable[[bytes], object | None]] = field(default_factory=dict)
    """Commands that are written down too, each with the keys for which that is so."""
    _waiting: int = 0
    _lost: int = 0
    _head: tuple[int, str] = (0, "")
    _second: int = 0
    _refused: Counter[str] = field(default_factory=Counter)
    """How much was refused to each address in that second."""
    _news: bool = False
    """Whether there was more than what others have told."""
    _told: int = 0
    _backing_up: Connection | None = None
    """It asks many times a second, and gets one line."""

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.AUDIT, self.wake)
        if self.on:
            self.context.settings.watch(self._configure)

    def _configure(self) -> None:
        """`get config|set @write=orders:*`: names or categories, and the keys where not all are meant."""
        self.wanted = {}
        for word in self.context.settings.text("comity-audit-commands").split():
            names, _, pattern = word.lower().partition("=")
            matches = matcher((word[len(names) + 1 :] if pattern else "*").encode())
            self.wanted.update(dict.fromkeys(named_by(names), matches))

    @property
    def refuses(self) -> bool:
        """Whether nothing may be done, for nobody could know of it afterwards."""
        return bool(self.trouble) and self.context.settings.text("comity-audit-failure") == "refuse"

    # -- what happens

    def begin(self) -> None:
        """Say whose log it is, as this node starts."""
        self.note(START, b"", "", f"node {self.context.node}")

    def note(self, kind: str, user: bytes, address: str, what: str, *, allowed: bool = True) -> None:
        """Something happened."""
        if self.on and (allowed or not address or self._worth_a_line(address)):
            self._add(kind, user, address, what, allowed)

    def _worth_a_line(self, address: str) -> bool:
        """Whether so little was refused to an address in this second: nobody is to push out older lines."""
        second = self.context.now_ns // SECOND_NS
        if second != self._second:
            self._fold()
            self._second = second
        host = address.rpartition(":")[0]
        self._refused[host] += 1
        return self._refused[host] <= MOST_REFUSED

    def _fold(self) -> None:
        """Say what has had no line of its own."""
        for host, count in self._refused.items():
            if count > MOST_REFUSED:
                self._add(DENIED, b"", host, f"{count - MOST_REFUSED} more", allowed=False)
        self._refused = Counter()

    def _add(self, kind: str, user: bytes, address: str, what: str, allowed: bool) -> None:
        if self._waiting >= MOST_WAITING:
            self._lost += 1
            return
        if self._lost:
            lost, self._lost = self._lost, 0
            self._add(LOST, b"", "", f"{lost} lines could not be written to disk", allowed=False)
        self._waiting += 1
        self._news = self._news or kind != HEAD
        name = _shown(user)
        self.lines.append(Line(self.context.wall_ms, kind, name, address, what[:TEXT_BYTES], allowed))

    def look(self, run: CommandGroup) -> None:
        """Commands are about to be carried out."""
        connection = run.connection
        if connection.relayed != NOBODY:
            return
        for args in run.commands:
            name = name_of(run.route.command, args)
            matches = self.wanted.get(name)
            if matches is not None:
                keys = keys_of(run.route.command, args)
                if not keys or any(matches(key) for key in keys):
                    self._note_of(connection, COMMAND, " ".join([name, *map(_shown, keys)]))

    def administered(self, connection: Connection, route: CommandInfo, args: list[bytes]) -> bytes | None:
        """A client gives a command that this node answers itself: one that changes how things are is written
        down. The error where it must not be carried out, for nobody could know of it; CONFIG may end that."""
        command = route.command
        entry = find_subcommand(command, args[1]) if command.subcommands and len(args) > 1 else command
        if entry is not None and "admin" in entry.flags:
            if self.trouble and self.refuses and command.name != b"CONFIG":
                return REFUSED
            if command.name == b"COMITY.BACKUP":
                if connection is self._backing_up:
                    return None
                self._backing_up, args = connection, args[:1]
            self._note_of(connection, ADMINISTRATION, " ".join(_open(name_of(command, args), args)))
        return None

    def _note_of(self, connection: Connection, kind: str, what: str) -> None:
        user = connection.rights.name if connection.rights is not None else b""
        self.note(kind, user, connection.address, what)

    # -- the disk, and others

    def take(self) -> list[Line]:
        """What is to be written."""
        lines, self.lines = self.lines, []
        return lines

    def written(self, count: int, head: tuple[int, str], trouble: str) -> None:
        """So many lines were written, or were not."""
        self._waiting -= count
        if trouble != self.trouble:
            self.context.note(
                "audit log " + ("cannot be written" if trouble else "is written again"), reason=trouble
            )
        self.trouble = trouble
        self.context.moment += 1
        if trouble:
            self.context.metrics.audit_failures += 1
            self._lost += count
            return
        self._head = head
        if self._news and self.timer.deadline_ns == NEVER:
            self.timer.set(self.context.now_ns + HEAD_NS)

    def wake(self) -> None:
        """Tell the others how far the lines are."""
        self._fold()
        self.timer.set(NEVER)
        self._news = False
        number, digest = self._head
        if number > self._told:
            self._told = number
            said = messages.encode(messages.AuditHead(number, digest))
            for peer in self.peers():
                self.context.send(peer, 0, messages.KIND_AUDIT, said)

    def on_head(self, peer: int, number: int, said: messages.AuditHead) -> None:
        """Another node tells how far its lines are."""
        self.note(HEAD, b"", f"node {peer}", f"{said.number} {said.digest[:64]}")


def _shown(word: bytes) -> str:
    return word[:128].decode("utf-8", "backslashreplace")


def _open(name: str, args: list[bytes]) -> list[str]:
    """What is told of an administrative command: never a password, nor what a setting is set to."""
    rest = args[2:] if "|" in name else args[1:]
    if name == "acl|setuser":
        rest = rest[:1] + [redact_rule(rule) for rule in rest[1:]]
    elif name.startswith("keyspace"):
        rest = [word for word in rest[:100] if not has_password(word.decode("latin-1"))]
    elif name == "acl|dryrun":
        rest = rest[:2]
    elif name in ("config|set", "config|seton"):
        # A password may be among the values; what is audited has to be told.
        first = int(name == "config|seton")
        rest = [
            word
            for at, word in enumerate(rest)
            if at < first or at % 2 == first or rest[at - 1].lower().startswith(b"comity-")
        ]
    elif name.startswith(("function|", "script|")):
        rest = []
    return [name, *map(_shown, rest[:16])]
