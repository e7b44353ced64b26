"""The audit log: logins, denied requests, administrative commands, and commands that the operator selects.

Stored values and passwords are never logged. The I/O driver writes the lines as a hash chain
(`comity.security.chain`). A second after it has written lines of its own, a node sends the head of its chain
to its peers. They record it in their own logs, so that later tampering can be detected from any of them.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from comity.node.clients.command_info import CommandInfo, without_once
from comity.node.clients.connection import NO_GROUP, Connection
from comity.node.clients.request import ClientRequest
from comity.node.clients.secret_arguments import redacted_settings
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.timers import TimerId
from comity.parsing.addresses import host_in
from comity.protocols.engine.options import has_password
from comity.replica import NEVER
from comity.security.chain import Line
from comity.security.names import commands_named_by, name_of
from comity.security.users import redact_rule
from comity.store.command import Command
from comity.store.command_table import arity_fits, find, find_subcommand, keys_of
from comity.store.compat.glob import matcher
from comity.units import MILLISECOND_NS, SECOND_NS

START, LOGIN, DENIED, ADMINISTRATION = "start", "login", "denied", "administration"
"""Kinds of line: a node's start, a login attempt, a denied request and an administrative command."""
COMMAND, HEAD, LOST = "command", "head", "lost"
"""Like the four above, kinds of line: a selected command, a peer's chain head, and a count of lost lines."""
MAX_PENDING_LINES = 20_000
"""The limit on lines that wait to be written. Further lines are only counted as lost."""
MAX_TEXT_LENGTH = 512
MAX_DENIALS_PER_S = 20
"""The limit on logged denials per second and client host."""
HEAD_INTERVAL_NS = SECOND_NS
"""The delay between writing a line and sending the head of the hash chain to the peers."""
LOGIN_INTERVAL_NS = 50 * MILLISECOND_NS
"""Successful logins within this time after a write share the next one, instead of taking an fsync each."""
AUDIT_UNAVAILABLE = (
    b"-MISCONF the audit log cannot be written: nothing was done; free disk space, or see the "
    b"setting comity-audit-failure\r\n"
)


@dataclass(eq=False)
class AuditTrail:
    """The producer of one node's audit log lines. It records nothing unless `enabled` is true."""

    context: NodeContext
    enabled: bool
    peers: Callable[[], Sequence[int]]
    """Returns the IDs of the reachable peers."""
    lines: list[Line] = field(default_factory=list)
    """The audit log lines that are handed to the I/O driver at the end of this event-loop turn."""
    write_error: str = ""
    """The reason why the last write of the audit log failed, or an empty string."""
    audited_commands: dict[str, list[Callable[[bytes], object | None]]] = field(default_factory=dict)
    """The commands that `comity-audit-commands` adds to the audit log, by name, each with its key
    patterns. A key is selected if it matches any of them.
    """
    _pending_lines: int = 0
    """The number of lines that were recorded, and whose write the I/O driver has not reported yet."""
    _lost_lines: int = 0
    """The number of lines that were dropped or failed to be written, and that no `LOST` line reports yet."""
    _chain_head: tuple[int, str] = (0, "")
    """The line number and digest of the last line written to the hash chain."""
    _denials_second: int = 0
    """The second, on the monotonic clock, that `_denials` covers."""
    _denials: Counter[str] = field(default_factory=Counter)
    """The number of denials for each client host in the current second."""
    _has_own_lines: bool = False
    """Whether this node has logged anything but its peers' chain heads since it last sent its own head. Only
    then does it send a new one, or nodes would exchange heads forever.
    """
    _announced_line_number: int = 0
    """The line number of the last chain head that was sent to the peers."""
    _next_login_write_ns: int = 0
    """The time until which successful logins wait for other lines."""

    def __post_init__(self) -> None:
        self._login_timer = self.context.timers.register(TimerId.AUDITED_LOGINS, self._write_soon)
        self.timer = self.context.timers.register(TimerId.AUDIT, self.on_timer)
        if self.enabled:
            self.context.settings.watch(self._configure)

    def _configure(self) -> None:
        """Parse `comity-audit-commands`: commands or categories with optional key patterns (`@write=a:*`)."""
        self.audited_commands = {}
        for word in self.context.settings.text("comity-audit-commands").split():
            names, _, pattern = word.lower().partition("=")
            matches = matcher((word[len(names) + 1 :] if pattern else "*").encode())
            for name in commands_named_by(names):
                self.audited_commands.setdefault(name, []).append(matches)

    @property
    def rejects_commands(self) -> bool:
        """Whether commands must be rejected because they cannot be audited."""
        return bool(self.write_error) and self._is_required

    @property
    def _is_required(self) -> bool:
        return self.context.settings.text("comity-audit-failure") == "refuse"

    @property
    def has_due_lines(self) -> bool:
        """Whether this turn must hand lines to the I/O driver."""
        return bool(self.lines) and self._login_timer.deadline_ns == NEVER

    # -- recording

    def record_start(self) -> None:
        """Record the start of this node."""
        self.record(START, b"", "", f"node {self.context.node}")

    def record(self, kind: str, user: bytes, address: str, what: str, *, allowed: bool = True) -> None:
        """Add a line to the audit log. Denials are rate-limited for each client host.

        `allowed` is False for an action that was denied.
        """
        if self.enabled and (allowed or not address or self._count_denial(address)):
            self._add_line(kind, user, address, what, allowed)

    def record_denials(self, kind: str, user: bytes, address: str, what: str, count: int) -> None:
        """Do what `count` calls of `record` for a denied action would, but in bounded time."""
        if self.enabled:
            for _ in range(min(count, MAX_DENIALS_PER_S)):
                self.record(kind, user, address, what, allowed=False)
            self._denials[host_in(address)] += max(0, count - MAX_DENIALS_PER_S)

    def _count_denial(self, address: str) -> bool:
        """Count a denial and return whether to log it. The limit keeps a flood from displacing
        older lines.
        """
        second = self.context.now_ns // SECOND_NS
        if second != self._denials_second:
            self._summarize_denials()
            self._denials_second = second
        host = host_in(address)
        self._denials[host] += 1
        return self._denials[host] <= MAX_DENIALS_PER_S

    def _summarize_denials(self) -> None:
        """Log one summary line for each host whose denials exceeded the limit, and reset the counts."""
        for host, count in self._denials.items():
            if count > MAX_DENIALS_PER_S:
                self._add_line(DENIED, b"", host, f"{count - MAX_DENIALS_PER_S} more", allowed=False)
        self._denials = Counter()

    def _add_line(self, kind: str, user: bytes, address: str, what: str, allowed: bool) -> None:
        if self._pending_lines >= MAX_PENDING_LINES:
            self._lost_lines += 1
            return
        if self._lost_lines:
            lost, self._lost_lines = self._lost_lines, 0
            self._add_line(LOST, b"", "", f"{lost} lines could not be written to disk", allowed=False)
        self._pending_lines += 1
        self._has_own_lines = self._has_own_lines or kind != HEAD
        name = _printable(user)
        self.lines.append(Line(self.context.wall_ms, kind, name, address, what[:MAX_TEXT_LENGTH], allowed))
        if (
            kind == LOGIN
            and allowed
            and self.context.now_ns < self._next_login_write_ns
            and not self._is_required
        ):
            self._login_timer.advance(self._next_login_write_ns)
        else:
            self._write_soon()

    def _write_soon(self) -> None:
        self._login_timer.set(NEVER)
        self.context.background_due = True

    def record_commands(self, request: ClientRequest, commands: list[list[bytes]]) -> None:
        """Log those of a request's `commands` that `comity-audit-commands` selects, before they run."""
        if request.connection.proxied_group != NO_GROUP:
            return  # The client's own node has audited them.
        for args in map(without_once, commands):
            if what := self.text_if_selected(find(args[0]) or request.info.command, args):
                self.record_for_connection(request.connection, COMMAND, what)

    def note_script_command(self, records: list[str], command: Command, args: list[bytes]) -> None:
        """Add a selected command to the records of a script's run, which may yet be discarded."""
        if what := self.text_if_selected(command, args):
            # Lines beyond the limit will only be counted as lost, so they need no text.
            records.append(what[:MAX_TEXT_LENGTH] if len(records) < MAX_PENDING_LINES else "")

    def text_if_selected(self, command: Command, args: list[bytes]) -> str | None:
        """Return the record of a command, or None unless `comity-audit-commands` selects it."""
        name = name_of(command, args)
        if (patterns := self.audited_commands.get(name)) is None:
            return None
        keys = keys_of(command, args) if arity_fits(command, len(args)) else []
        if keys and not any(matches(key) for key in keys for matches in patterns):
            return None
        text = " ".join([name, *map(_printable, keys)])
        if len(text) <= MAX_TEXT_LENGTH:
            return text
        # The record will be cut, and must still show why it was selected.
        selected_first = sorted(keys, key=lambda key: not any(matches(key) for matches in patterns))
        return " ".join([name, *map(_printable, selected_first[:MAX_TEXT_LENGTH])])

    def record_admin_command(
        self, connection: Connection, info: CommandInfo, args: list[bytes]
    ) -> bytes | None:
        """Log a locally handled command if it is administrative.

        Return an error if the command must be rejected because the audit log cannot be written. CONFIG is
        exempt, so that an operator can change that policy.
        """
        command = info.command
        entry = find_subcommand(command, args[1]) if command.subcommands and len(args) > 1 else command
        if entry is not None and "admin" in entry.flags:
            if self.write_error and self.rejects_commands and command.name != b"CONFIG":
                return AUDIT_UNAVAILABLE
            if command.name == b"COMITY.IDENTIFY":
                return None  # Fronts send it every second, and it records their clients itself.
            if command.name == b"COMITY.BACKUP":
                if not connection.login.take_backup_audit():
                    return None
                args = args[:1]
            self.record_for_connection(
                connection, ADMINISTRATION, " ".join(_redacted_args(name_of(command, args), args))
            )
        return None

    def record_for_connection(self, connection: Connection, kind: str, what: str) -> None:
        """Add a line under the user and address of a connection."""
        user = connection.login.permissions.name if connection.login.permissions is not None else b""
        self.record(kind, user, connection.address, what)

    # -- writing, and exchanging heads with peers

    def drain(self) -> list[Line]:
        """Remove and return the audit log lines that wait to be written."""
        lines, self.lines = self.lines, []
        if lines:
            self._login_timer.set(NEVER)
            self._next_login_write_ns = self.context.now_ns + LOGIN_INTERVAL_NS
        return lines

    def on_written(self, count: int, head: tuple[int, str], error: str) -> None:
        """Handle the I/O driver's attempt to write `count` lines. Unless `error` is set, `head` is the number
        and digest of the last line of the hash chain.
        """
        self._pending_lines -= count
        if error != self.write_error:
            self.context.log_event(
                "audit log " + ("cannot be written" if error else "is written again"), reason=error
            )
        self.write_error = error
        self.context.admission_epoch += 1
        if error:
            self.context.metrics.audit_failures += 1
            self._lost_lines += count
            return
        self._chain_head = head
        if self._has_own_lines and self.timer.deadline_ns == NEVER:
            self.timer.set(self.context.now_ns + HEAD_INTERVAL_NS)

    def on_stalled(self, reason: str) -> None:
        """Treat a write that does not finish as failed, until `on_written` reports it."""
        self.context.log_event("audit log cannot be written", reason=reason)
        self.write_error = reason
        self.context.admission_epoch += 1

    def on_timer(self) -> None:
        """Log the counts of suppressed denials, and send the head of the hash chain to the peers if it has
        advanced.
        """
        self._summarize_denials()
        self.timer.set(NEVER)
        self._has_own_lines = False
        number, digest = self._chain_head
        if number > self._announced_line_number:
            self._announced_line_number = number
            head = messages.encode(messages.AuditHead(number, digest))
            for peer in self.peers():
                self.context.send(peer, 0, messages.KIND_AUDIT, head)

    def on_peer_chain_head(self, peer: int, number: int, head: messages.AuditHead) -> None:
        """Record the head of a peer's hash chain in this node's log."""
        self.record(HEAD, b"", f"node {peer}", f"{head.number} {head.digest[:64]}")


def _printable(word: bytes) -> str:
    return word[:128].decode("utf-8", "backslashreplace")


def _redacted_args(name: str, args: list[bytes]) -> list[str]:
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
        rest = [*rest[:first], *redacted_settings(rest[first:])]
        rest = [
            word
            for at, word in enumerate(rest)
            if at < first or at % 2 == first or rest[at - 1].lower().startswith(b"comity-")
        ]
    elif name.startswith(("function|", "script|")):
        rest = []
    return [name, *map(_printable, rest[:16])]
