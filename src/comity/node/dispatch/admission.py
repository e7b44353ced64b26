"""Admission control: whether a group accepts reads and writes now, and whether a command is well-formed.

`Admission` knows no executor, so it is built before them. The executors and the dispatcher all consult it.
"""

from dataclasses import dataclass

from comity.formats import phrases, resp
from comity.node.auth.acl import AccessControl
from comity.node.clients.audit import AUDIT_UNAVAILABLE
from comity.node.clients.command_info import ADDS, LOCAL, LOG, READ, REMOVES, CommandIndex, CommandInfo
from comity.node.clients.connection import Connection
from comity.node.clients.manager import ClientManager
from comity.node.clients.own_traffic import note_request_id
from comity.node.clients.secret_arguments import first_word
from comity.node.dispatch.additions import adds_data
from comity.node.dispatch.removals import only_removes
from comity.node.groups.base import STALE_EPOCH, GroupHandle
from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import (
    DISK_STALLED,
    EMPTY_DIRECTORY,
    HELD,
    LOADING,
    LOADING_ERROR,
    OLD_COPY,
    STOPPING,
)
from comity.node.runtime.own_state import Standing
from comity.node.storage.health import DiskHealth
from comity.store.command_table import unknown_command, wrong_arity
from comity.store.commands.databases import names_database

MAX_SEQUENCE_DIGITS = 19
"""The number of digits of the largest sequence number of CLIENT ONCE, 2**63 - 1."""


@dataclass(eq=False)
class Admission:
    """The checks that a command must pass before any executor runs it."""

    context: NodeContext
    clients: ClientManager
    disk: DiskHealth
    access: AccessControl
    command_index: CommandIndex
    catalogue_due_ns: int = 0
    """Until this time, commands wait for a starting node's catalogue instead of failing with LOADING."""

    def batchable_command(
        self, connection: Connection, args: list[bytes], for_backend: bool = False
    ) -> CommandInfo | None:
        """Return a command's metadata if it is valid, permitted and can be batched with others, else None.

        `for_backend` includes an XREAD that does not block, which would otherwise cost its own round trips.
        """
        info = self.command_index.by_spelling.get(args[0]) or self.command_index.find(args[0])
        if (
            info is None
            or (info.may_block and not (for_backend and info.kind == READ and not info.blocks_with(args)))
            or info.runs_script
            or info.is_flush
            or (info.node_subcommands and info.is_node_subcommand(args))
            or (info.may_name_database and names_database(args, connection.database))
            or not info.min_args <= len(args) <= info.max_args
        ):
            return None
        if info.kind == LOCAL:
            if not self.is_valid_client_once(info, args) or (name := args[4].upper()) == b"FLUSHALL":
                return None
            if name == b"FLUSHDB" and self.context.records_destructive:
                return None
            if not connection.asks_for_errors:
                note_request_id(connection, args)
            info = self.command_index.counted_as(info, args)
        if connection.login.needs_acl_check and self.access.denial(connection, info, args) is not None:
            return None
        return info

    def is_permitted(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> bool:
        """Return whether the ACLs let a command bypass the dispatcher. An exception counts as no."""
        try:
            return self.access.denial(connection, info, args) is None
        except Exception:  # noqa: BLE001 - the general path reports the bug, and closes only this client
            return False

    def command_rejection(
        self, group: GroupHandle, info: CommandInfo, level: str, args: list[bytes] | None = None
    ) -> bytes | None:
        """Return the error if a group does not accept a command at a consistency level now, otherwise None.

        Without `args`, the result holds for any arguments. With them, a removal or a call that adds nothing
        may pass although the group is full.
        """
        if group.admission_epoch != self.context.admission_epoch:
            self.refresh_rejections(group)
        error = group.cached_rejections[info.admission_class]
        if error and args:
            if only_removes(args):
                error = group.cached_rejections[REMOVES]
            elif info.admission_class in (LOCAL, ADDS) and not adds_data(args):
                error = group.cached_rejections[LOG]
        if error is None and level not in group.guarantees.levels:
            return unsupported_level_error(group, level)
        return error

    def rejection(self, group: GroupHandle, write: bool, removes: bool = False) -> bytes | None:
        """Return the error if a group does not accept a read or a write now, otherwise None.

        `removes` marks a write that only removes data, which a nearly full disk still allows. `maxmemory` is
        not checked here.
        """
        if group.admission_epoch != self.context.admission_epoch:
            self.refresh_rejections(group)
        return group.cached_rejections[(REMOVES if removes else LOG) if write else READ]

    def rejection_ignoring_scripts(
        self, group: GroupHandle, write: bool, removes: bool = False
    ) -> bytes | None:
        """Like `rejection`, for requests that a script does not delay, such as changes of the catalogue."""
        if group.number not in self.context.script_rejections:
            return self.rejection(group, write, removes)
        self.refresh_rejections(group, ignores_scripts=True)
        group.admission_epoch = STALE_EPOCH
        return group.cached_rejections[(REMOVES if removes else LOG) if write else READ]

    def refresh_rejections(self, group: GroupHandle, ignores_scripts: bool = False) -> None:
        """Recompute the error, if any, with which a group rejects each class of command
        (`cached_rejections`), so that admitting a command needs only a tuple lookup.
        """
        context = self.context
        error = None
        if group.frozen or context.withdrawn:
            group.cached_rejections = (DISK_STALLED if context.withdrawn else HELD,) * 5
            group.admission_epoch = STALE_EPOCH
            return
        if context.own_state.standing is Standing.EMPTY:
            error = EMPTY_DIRECTORY
        elif context.formation_wait:
            error = resp.error(f"LOADING {phrases.STARTING}: {context.formation_wait}")
        elif not context.serving:
            error = LOADING
        elif context.own_state.is_out_as_copy:
            error = OLD_COPY
        # A stopping leader keeps accepting commands until it has transferred its leadership.
        elif context.drained and not (
            isinstance(group, LogReplicaBase)
            and group.leader == context.node
            and group.can_transfer_leadership
        ):
            error = STOPPING
        elif group.closed_reason:
            waits = group.closed_reason == LOADING_ERROR and context.now_ns < self.catalogue_due_ns
            error = HELD if waits else resp.error(group.closed_reason)
        write = read = error or group.rejection()
        write = removal = write or group.write_rejection()
        if error is None and self.disk.problems:
            write = self.disk.rejection(True, group.keyed) or write
            read = self.disk.rejection(False, group.keyed) or read
            removal = write if self.disk.wal_blocked_reason else removal
        if self.clients.audit.write_error and self.clients.audit.rejects_commands:
            write = read = removal = AUDIT_UNAVAILABLE
        if context.script_rejections and group.number in context.script_rejections and not ignores_scripts:
            read_error, write_error = context.script_rejections[group.number]
            read, write, removal = read or read_error, write or write_error, removal or write_error
        adds = write or group.oom_rejection()
        # Indexed by LOCAL, LOG, READ, ADDS, REMOVES. LOCAL stands for CLIENT ONCE, which may add data.
        group.cached_rejections = (adds, write, read, adds, removal)
        # A rejection of writes is never cached, because it can end at any time.
        group.admission_epoch = context.admission_epoch if write is None else STALE_EPOCH

    def is_valid_client_once(self, info: CommandInfo, args: list[bytes]) -> bool:
        """Return whether a command is a well-formed CLIENT ONCE, which is replicated like a write."""
        return (
            info.name == "client"
            and is_client_once(args)
            and client_once_error(self.command_index, args) is None
        )


def is_client_once(args: list[bytes]) -> bool:
    """Return whether a CLIENT command has the subcommand ONCE. Its other arguments are not checked."""
    return len(args) > 1 and args[1].upper() == b"ONCE"


def is_exec_once(args: list[bytes]) -> bool:
    """Return whether a CLIENT command is a CLIENT ONCE around EXEC."""
    return len(args) == 5 and is_client_once(args) and args[4].upper() == b"EXEC"


def request_id_error(client: bytes, sequence: bytes) -> bytes | None:
    """Return the error for a malformed client ID or sequence number of CLIENT ONCE, or None."""
    if not 1 <= len(client) <= 128:
        return resp.error("ERR client id must be 1 to 128 bytes")
    # Check the length first: int() raises ValueError on thousands of digits.
    if len(sequence) > MAX_SEQUENCE_DIGITS or not sequence.isdigit() or not 1 <= int(sequence) < 1 << 63:
        return resp.error("ERR sequence is not an integer or out of range")
    return None


def client_once_error(command_index: CommandIndex, args: list[bytes]) -> bytes | None:
    """Return the error for a malformed CLIENT ONCE, or None if it is valid."""
    if len(args) < 5:
        return resp.error(f"ERR wrong number of arguments for {phrases.CLIENT_ONCE_NAME} command")
    if error := request_id_error(args[2], args[3]):
        return error
    inner = args[4:]
    info = command_index.find(inner[0])
    if info is None:
        return unknown_command([first_word(inner[0])])
    if info.kind == LOCAL or info.runs_script:
        return resp.error(f"ERR '{info.name}' cannot be used with {phrases.CLIENT_ONCE}")
    return None if info.min_args <= len(inner) <= info.max_args else wrong_arity(info.command)


def unsupported_level_error(group: GroupHandle, level: str) -> bytes:
    """Return the error for a consistency level that a group does not support."""
    reason = group.guarantees.unsupported_levels.get(
        level, "its replication mode does not support this level"
    )
    given = ", ".join(group.guarantees.levels)
    return resp.error(
        f"ERR keyspace '{group.keyspace_name}' ({group.protocol.name}) is not {level}: {reason}; "
        f"supported levels: {given}"
    )
