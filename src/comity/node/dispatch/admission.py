"""Admission control: whether a group accepts reads and writes now, and whether a command is well-formed.

`Admission` knows no executor, so it is built before them. The executors and the dispatcher all consult it.
"""

from __future__ import annotations

from dataclasses import dataclass

from comity.formats import resp
from comity.node.auth.acl import AccessControl
from comity.node.clients.audit import REFUSED
from comity.node.clients.command_info import HERE, LOG, READ, REMOVES, CommandIndex, CommandInfo
from comity.node.clients.connection import CommandGroup, Connection
from comity.node.clients.manager import ClientManager
from comity.node.groups.base import STALE, GroupHandle
from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import HELD, LOADING, STOPPING
from comity.node.storage.health import DiskHealth
from comity.store.command_table import unknown_command, wrong_arity

COUNTED_BYTES = 64 << 10
"""Above this many queued bytes the size of a `CommandGroup` is counted; below it is estimated."""

SEQUENCE_DIGITS = 19


@dataclass(eq=False)
class Admission:
    """The checks that a command must pass before any executor runs it."""

    context: NodeContext
    clients: ClientManager
    disk: DiskHealth
    access: AccessControl
    routes: CommandIndex

    def joining(self, connection: Connection, args: list[bytes]) -> CommandInfo | None:
        """Return a command's metadata if it is valid, permitted and can be batched with others, else None."""
        route = self.routes.spelled.get(args[0]) or self.routes.find(args[0])
        if route is None or route.waits or route.scripted or not route.least <= len(args) <= route.most:
            return None
        if route.kind == HERE and not self.is_once(route, args):
            return None
        if connection.restricted and self.access.denial(connection, route, args) is not None:
            return None
        return route

    def refusal(self, served: GroupHandle, write: bool, removes: bool = False) -> bytes | None:
        """Return the error if a group does not accept a read or a write now, otherwise None.

        `removes` marks a write that only removes data, which a nearly full disk still allows.
        """
        if served.admission_epoch != self.context.moment:
            self.look(served)
        return served.cached_rejections[(REMOVES if removes else LOG) if write else READ]

    def look(self, served: GroupHandle) -> None:
        """Recompute a group's `cached_rejections`, so that each command needs only a tuple lookup."""
        context = self.context
        error = None
        if served.frozen:
            served.cached_rejections, served.admission_epoch = (HELD,) * 5, STALE
            return
        if not context.serving or context.bootstrapping:
            error = LOADING
        # A stopping leader keeps accepting commands until it has transferred its leadership.
        elif context.refusing and not (
            isinstance(served, LogReplicaBase)
            and served.leader == context.node
            and served.can_transfer_leadership
        ):
            error = STOPPING
        elif served.closed_reason:
            error = resp.error(served.closed_reason)
        write = read = error or served.rejection()
        write = removal = write or served.write_rejection()
        if error is None and self.disk.troubles:
            write = self.disk.refusal(True, served.keyed) or write
            read = self.disk.refusal(False, served.keyed) or read
            removal = write if self.disk.stuck else removal
        if self.clients.audit.trouble and self.clients.audit.refuses:
            write = read = removal = REFUSED
        adds = write or served.oom_rejection()
        # Indexed by LOCAL, LOG, READ, ADDS, REMOVES. LOCAL stands for CLIENT ONCE, which may add data.
        served.cached_rejections = (adds, write, read, adds, removal)
        # A rejection of writes is never cached, because it can end at any time.
        served.admission_epoch = context.moment if write is None else STALE

    def is_once(self, route: CommandInfo, args: list[bytes]) -> bool:
        """Return whether a command is a well-formed CLIENT ONCE, which is replicated like a write."""
        return route.name == "client" and is_once(args) and check_once(self.routes, args) is None


def is_once(args: list[bytes]) -> bool:
    """Return whether a command is CLIENT ONCE, well-formed or not."""
    return len(args) > 1 and args[1].upper() == b"ONCE"


def check_once(routes: CommandIndex, args: list[bytes]) -> bytes | None:
    """Return the error for a malformed CLIENT ONCE, or None if it is valid."""
    if len(args) < 5:
        return resp.error("ERR wrong number of arguments for 'client|once' command")
    client, sequence, inner = args[2], args[3], args[4:]
    if not 1 <= len(client) <= 128:
        return resp.error("ERR client id must be 1 to 128 bytes")
    # Check the length first: int() raises ValueError on thousands of digits.
    if len(sequence) > SEQUENCE_DIGITS or not sequence.isdigit() or not 1 <= int(sequence) < 1 << 63:
        return resp.error("ERR sequence is not an integer or out of range")
    route = routes.find(inner[0])
    if route is None:
        return unknown_command(inner)
    if route.kind == HERE or route.scripted:
        return resp.error(f"ERR '{route.name}' cannot be used with CLIENT ONCE")
    return None if route.least <= len(inner) <= route.most else wrong_arity(route.command)


def no_such_level(served: GroupHandle, level: str) -> bytes:
    """Return the error for a consistency level that a group does not support."""
    reason = served.guarantees.unsupported_levels.get(
        level, "its replication mode does not support this level"
    )
    given = ", ".join(served.guarantees.levels)
    return resp.error(
        f"ERR keyspace '{served.keyspace_name}' ({served.protocol.name}) is not {level}: {reason}; "
        f"supported levels: {given}"
    )


def count_bytes(run: CommandGroup, total: int) -> None:
    """Set `request.size` and deduct it from the queue's size. The queue had `total` commands before."""
    connection = run.connection
    if not connection.queue:
        run.size = connection.queue_bytes
    elif connection.queue_bytes > COUNTED_BYTES:
        run.size = sum([len(word) for command in run.commands for word in command])
    else:
        run.size = connection.queue_bytes * len(run.commands) // total
    connection.queue_bytes -= min(run.size, connection.queue_bytes)
