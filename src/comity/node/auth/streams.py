"""Decides whether a client may keep receiving what it asked for under other permissions."""

from comity.node.clients.connection import Connection
from comity.node.clients.manager import ClientManager
from comity.security.rights import Permissions
from comity.security.users import keeps_permissions
from comity.store.command_table import TABLE

_SUBSCRIBE_BY_KIND = {"": b"SUBSCRIBE", "p": b"PSUBSCRIBE", "s": b"SSUBSCRIBE"}


def has_forbidden_stream(clients: ClientManager, connection: Connection, rights: Permissions) -> bool:
    """Return whether a connection has a subscription, MONITOR, tracking or SYNC that it must lose when its
    permissions become `rights`.
    """
    tracking, before = connection.subscriber.tracking, connection.login.permissions
    commands = [[_SUBSCRIBE_BY_KIND[kind], name] for kind, name in connection.subscriber.subscriptions]
    if connection.number in clients.monitor.monitors:
        commands.append([b"MONITOR"])
    if tracking is not None:
        commands.append([b"CLIENT", b"TRACKING", b"ON"])
    if connection.outstanding and connection.last_command in ("sync", "psync"):
        commands.append([connection.last_command.upper().encode()])
    if any(rights.denial(TABLE[args[0]], args, connection.database) for args in commands):
        return True
    # Held messages and the keys that a client has read were checked against the earlier permissions.
    has_checked_keys = tracking is not None and not tracking.prefixes and not rights.reads_all_keys
    if before is None or not (has_checked_keys or clients.held_pushes.has_messages(connection)):
        return False
    return not keeps_permissions(before.user, rights.user)
