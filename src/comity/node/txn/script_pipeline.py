"""Lets the scripts of one client's pipeline run back to back and share a log entry.

The dispatcher hands over only the first script. When that one has run, the following ones are taken from the
connection's queue, and they are put back if the batch has to run again. So a connection never has scripts
both waiting and in flight, which keeps them in order.
"""

from __future__ import annotations

from comity.node.clients.command_info import CommandInfo
from comity.node.clients.connection import Connection
from comity.node.clients.manager import ClientManager
from comity.node.dispatch.admission import Admission


def may_skip_dispatcher(clients: ClientManager, connection: Connection) -> bool:
    """Return whether a connection has queued commands, and no feature in use has to see each of them."""
    return bool(
        connection.queue
        and connection.writable
        and connection.tracking is None
        and connection.trace is None
        and not (clients.pause.until_ns or clients.monitor.monitors or clients.audit.audited_commands)
    )


def peek_script(admission: Admission, connection: Connection) -> CommandInfo | None:
    """Return the metadata of a connection's next command if it is a script that may skip the dispatcher."""
    if not may_skip_dispatcher(admission.clients, connection):
        return None
    args = connection.queue[0]
    info = admission.command_index.find(args[0])
    if info is None or not info.runs_script or not info.min_args <= len(args) <= info.max_args:
        return None
    if connection.needs_acl_check and admission.access.denial(connection, info, args) is not None:
        return None
    return info


def take_script(connection: Connection, info: CommandInfo, size: int) -> None:
    """Remove the script that `peek_script` has found from the queue. The caller counts it as outstanding."""
    connection.queue.popleft()
    connection.queue_bytes -= min(size, connection.queue_bytes)
    info.calls += 1


def return_script(connection: Connection, info: CommandInfo, size: int, args: list[bytes]) -> None:
    """Put an outstanding script back in the queue. The script before it must still be outstanding."""
    connection.outstanding -= 1
    info.calls -= 1
    if not (connection.closed or connection.closing):
        connection.queue_bytes = size + (connection.queue_bytes if connection.queue else 0)
        connection.queue.appendleft(args)
