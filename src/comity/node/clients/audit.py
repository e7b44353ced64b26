"""The audit log: logins, denied requests and administrative commands.

Stored values and passwords are never logged. The I/O driver writes the lines as a hash chain
(`comity.security.chain`). Once a second, each node sends the head of its chain to its peers, which record it
in their own logs, so that later tampering can be detected from any of them.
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
"""The limit on lines that wait to be written. Further lines are only counted as lost."""
TEXT_BYTES = 512
MOST_REFUSED = 20
"""The limit on logged denials per second and client host."""
HEAD_NS = SECOND_NS
REFUSED = (
    b"-MISCONF the audit log cannot be written: nothing was done; free disk space, or see the "
    b"setting comity-audit-failure\r\n"
)


@dataclass(eq=False)
class AuditTrail:
    """The producer of one node's audit log lines. It records nothing unless `enabled` is true."""

    context: NodeContext
    on: bool
    peers: Callable[[], Sequence[int]]
    """Returns the IDs of the reachable peers."""
    lines: list[Line] = field(default_factory=list)
    """The lines that this turn hands to the I/O driver."""
    trouble: str = ""
    """The reason why the last write of the audit log failed, or an empty string."""
    wanted: dict[str, Callable[[bytes], object | None]] = field(default_factory=dict)
    """The additional commands to log, each with a predicate that selects its keys."""
    _waiting: int = 0
    _lost: int = 0
    _head: tuple[int, str] = (0, "")
    _second: int = 0
    _refused: Counter[str] = field(default_factory=Counter)
    """The number of denials for each client host in the current second."""
    _news: bool = False
    """Whether lines other than peers' heads were added. Otherwise nodes would exchange heads forever."""
    _told: int = 0
    _backing_up: Connection | None = None
    """The backup's connection. It sends many requests per second, and only its first is logged."""

    def __post_init__(self) -> None:
        self.timer = self.context.timers.register(TimerId.AUDIT, self.wake)
        if self.on:
            self.context.settings.watch(self._configure)

    def _configure(self) -> None:
        """Parse `comity-audit-commands`: commands or categories with optional key patterns (`@write=a:*`)."""
        self.wanted = {}
        for word in self.context.settings.text("comity-audit-commands").split():
            names, _, pattern = word.lower().partition("=")
            matches = matcher((word[len(names) + 1 :] if pattern else "*").encode())
            self.wanted.update(dict.fromkeys(named_by(names), matches))

    @property
    def refuses(self) -> bool:
        """Whether commands must be rejected because they cannot be audited."""
        return bool(self.trouble) and self.context.settings.text("comity-audit-failure") == "refuse"

    # -- recording

    def begin(self) -> None:
        """Record the start of this node."""
        self.note(START, b"", "", f"node {self.context.node}")

    def note(self, kind: str, user: bytes, address: str, what: str, *, allowed: bool = True) -> None:
        """Add a line to the audit log. Denials are rate-limited for each client host."""
        if self.on and (allowed or not address or self._worth_a_line(address)):
            self._add(kind, user, address, what, allowed)

    def _worth_a_line(self, address: str) -> bool:
        """Count a denial and return whether to log it. The limit keeps a flood from displacing
        older lines.
        """
        second = self.context.now_ns // SECOND_NS
        if second != self._second:
            self._fold()
            self._second = second
        host = address.rpartition(":")[0]
        self._refused[host] += 1
        return self._refused[host] <= MOST_REFUSED

    def _fold(self) -> None:
        """Log one summary line for each host whose denials exceeded the limit, and reset the counts."""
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
        """Log the commands of a request that `comity-audit-commands` selects, before they are executed."""
        connection = run.connection
        # A proxied command is audited on the node that its client is connected to.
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
        """Log a locally handled command if it is administrative.

        Return an error if the command must be rejected because the audit log cannot be written. CONFIG is
        exempt, so that an operator can change that policy.
        """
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

    # -- writing, and exchanging heads with peers

    def take(self) -> list[Line]:
        """Remove and return the lines to be written."""
        lines, self.lines = self.lines, []
        return lines

    def written(self, count: int, head: tuple[int, str], trouble: str) -> None:
        """Handle the write of `count` lines. `head` is the new end of the chain, unless `trouble` is set."""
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
        """Send the head of the hash chain to the peers, if it has advanced."""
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
        """Record the head of a peer's hash chain in this node's log."""
        self.note(HEAD, b"", f"node {peer}", f"{said.number} {said.digest[:64]}")


def _shown(word: bytes) -> str:
    return word[:128].decode("utf-8", "backslashreplace")


def _open(name: str, args: list[bytes]) -> list[str]:
    """Return the words to log for an administrative command, without passwords or script bodies."""
    rest = args[2:] if "|" in name else args[1:]
    if name == "acl|setuser":
        rest = rest[:1] + [redact_rule(rule) for rule in rest[1:]]
    elif name.startswith("keyspace"):
        rest = [word for word in rest[:100] if not has_password(word.decode("latin-1"))]
    elif name == "acl|dryrun":
        rest = rest[:2]
    elif name in ("config|set", "config|seton"):
        # Values may be passwords. Only those of `comity-*` settings, such as the audit policy, are logged.
        first = int(name == "config|seton")
        rest = [
            word
            for at, word in enumerate(rest)
            if at < first or at % 2 == first or rest[at - 1].lower().startswith(b"comity-")
        ]
    elif name.startswith(("function|", "script|")):
        rest = []
    return [name, *map(_shown, rest[:16])]
