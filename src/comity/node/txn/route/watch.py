"""WATCH and UNWATCH. WATCH reads the version of each key at a linearizable index, and EXEC commits only if
none of them has changed.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from comity.formats import resp
from comity.formats.versions import WITH_TRANSACTIONS
from comity.node.clients.command_info import READ
from comity.node.clients.connection import Connection
from comity.node.dispatch.local import Handler
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import read_from_groups
from comity.node.runtime.errors import TRANSIENT_PREFIXES
from comity.node.txn.participants import cross_shard_rejection, one_group_rejection
from comity.node.txn.stage import Stage
from comity.node.txn.transaction import Transaction
from comity.store.commands.two_phase import decode_versions_reply, encode_versions


@dataclass(eq=False)
class WatchCommands(Stage):
    """The handlers of WATCH and UNWATCH."""

    def __post_init__(self) -> None:
        self.handlers: dict[str, Handler] = {"watch": self._watch, "unwatch": _unwatch}

    def _watch(self, connection: Connection, args: list[bytes]) -> bytes | None:
        """Handle WATCH: record the keys' versions with a linearizable read.

        After a transient error, EXEC aborts. Any other error is the client's mistake, and changes nothing.
        """
        before = connection.multi.unconfirmed_watch
        connection.multi.begin_watch(connection.database, args[1:])
        error = self._read_versions(connection, args)
        if error is not None and not error.startswith(TRANSIENT_PREFIXES):
            connection.multi.unconfirmed_watch = before
        return error

    def _read_versions(self, connection: Connection, args: list[bytes]) -> bytes | None:
        keys, bounds = args[1:], self.context.bounds
        if not connection.multi.watches:
            connection.multi.watch_epoch = max(self.router.swap_epochs.values(), default=0)
        table = self.router.tables[connection.database]
        by_group = table.split_keys(dict.fromkeys(keys))
        group = table.common_group(by_group)
        several = group is self.router.multi_group_placeholder and self.context.format >= WITH_TRANSACTIONS
        if not several and (rejection := one_group_rejection(self, group, write=False)):
            return rejection
        if len(connection.multi.watches) + len(keys) > bounds.watched_keys:
            return resp.error(f"ERR too many watched keys: at most {bounds.watched_keys}")
        max_bytes = self.context.request_limits.transaction_bytes
        if sum(map(len, keys)) + connection.multi.size_bytes > max_bytes:
            return resp.error(f"ERR watched keys are too large: at most {max_bytes} bytes")
        txn = self.order.open(connection, self.admission.command_index.by_name[b"WATCH"], args)
        if not several:
            txn.request.mode = READ
            self.retries.submit(txn, group, [b"WATCH", *keys], partial(_on_reply, connection, group, keys))
            return None
        if rejection := cross_shard_rejection(self, by_group):
            return rejection
        self.order.accept(txn)
        reads = [
            (
                group,
                [encode_versions(self.context.catalogue_version, keys)],
                partial(_add, connection, group, keys),
            )
            for group, keys in by_group.items()
        ]
        read_from_groups(reads, partial(self._on_read, txn))
        return None

    def _on_read(self, txn: Transaction, errors: list[bytes]) -> None:
        if errors:
            self.retries.fail(txn, errors[0])
        else:
            txn.request.connection.multi.confirm_watch()
            self.order.send(txn, resp.OK)


def _add(connection: Connection, group: GroupHandle, keys: list[bytes], replies: list[bytes]) -> None:
    connection.multi.add_watches(group.number, keys, decode_versions_reply(replies[0]))


def _on_reply(connection: Connection, group: GroupHandle, keys: list[bytes], reply: bytes) -> bytes:
    """Record the versions that the only group has returned and reply OK, or pass on its error."""
    if reply[:1] != b"$":
        return reply
    _add(connection, group, keys, [reply])
    connection.multi.confirm_watch()
    return resp.OK


def _unwatch(connection: Connection, args: list[bytes]) -> bytes:
    connection.multi.unwatch()
    return resp.OK
