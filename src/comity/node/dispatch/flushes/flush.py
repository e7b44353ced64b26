"""FLUSHALL, which first has to know every database, and FLUSHDB when some of the groups have no log.

The keys of such a group are listed and then deleted in batches, unless its backend deletes them page by
page. A group with a log executes the command itself. The flush is not atomic: a key that is written while it
runs may remain.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from comity.formats import phrases, resp
from comity.formats.versions import WITH_FLUSH_PAGES, WITH_LEADERLESS_FLUSHES, WITH_SIBLING_CONTEXTS
from comity.node.clients.command_info import LOG, CommandInfo
from comity.node.clients.connection import NO_GROUP, Connection
from comity.node.clients.forks import act_for_node, pin
from comity.node.clients.request import ClientRequest
from comity.node.clients.session import MAX_CONTEXTS, context_id
from comity.node.dispatch.databases import Databases
from comity.node.dispatch.flushes.destructive import DestructiveRecorder, Target, client_flush_target
from comity.node.dispatch.flushes.retries import remaining_groups, retry_flush, spare_newer_databases
from comity.node.dispatch.local import Commands
from comity.node.dispatch.scatter_gather import ScatterGather
from comity.node.dispatch.sub_requests import parse_scan_page
from comity.node.groups.base import GroupHandle
from comity.node.groups.external.flush_pages import MUST_LIST, PAGE
from comity.node.groups.keyed.key_walks import ANY_STORED
from comity.node.groups.keyed.requests import error_of
from comity.node.runtime.errors import MOVED
from comity.store.compat import replies
from comity.store.compat.arguments import syntax_error

BATCH_KEYS = 256
FLUSHALL_UNSUPPORTED = (
    f"-ERR FLUSHALL with {phrases.CLIENT_ONCE} is not supported in keyspace '%b' (%b): nothing was done; "
    f"send it without {phrases.CLIENT_ONCE}\r\n"
).encode()


@dataclass(eq=False)
class Flushes(Commands):
    """The executor of the flushes that cannot go straight to their groups."""

    databases: Databases
    scatter_gather: ScatterGather
    recorder: DestructiveRecorder

    def _unrecorded(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> Target | None:
        """Return the target of a client's flush that has yet to be recorded."""
        if connection.proxied_group != NO_GROUP or not self.recorder.must_record(connection):
            return None
        return client_flush_target(info, args, connection.database)

    def executes(self, connection: Connection, info: CommandInfo, args: list[bytes]) -> bool:
        """Return whether a command is a client's FLUSHALL, its FLUSHDB in a database that has no log, or any
        flush that has yet to be recorded.
        """
        if self._unrecorded(connection, info, args):
            return True
        if info.name != "flushdb":
            return self.databases.flushes_all(connection, info, args)
        table = self.router.tables[connection.database]
        return (
            table.exists
            and connection.proxied_group == NO_GROUP
            and self.context.format >= WITH_LEADERLESS_FLUSHES
            and any(map(_lacks_log, table.flushdb_groups()))
        )

    def submit(self, request: ClientRequest) -> None:
        """Execute a flush."""
        if target := self._unrecorded(request.connection, request.info, request.commands[0]):
            self.recorder.record_and_retry(request, [target])
        elif request.info.name == "flushdb":
            request.connection.add_outstanding(LOG, NO_GROUP)
            self._flush_in_batches(request)
        else:
            self.databases.catch_up(request, partial(self._flush_all, request))

    def _flush_all(self, request: ClientRequest) -> None:
        """Empty every group that FLUSHALL covers. Inside CLIENT ONCE, fail instead if one of them
        has no log.
        """
        for group in self.router.flushed_groups():
            if _lacks_log(group):
                if request.info.all_databases:
                    self._flush_in_batches(request)
                    return
                names = group.keyspace_name.encode(), group.protocol.name.encode()
                self.clients.deliver([request], [FLUSHALL_UNSUPPORTED % names])
                return
        spare_newer_databases(self.router, request)
        request.connection.finish()  # Submitting counts the command as outstanding again.
        request.info = self.admission.command_index.by_name[b"FLUSHALL"]
        self.scatter_gather.submit(request)

    def _flush_in_batches(self, request: ClientRequest) -> None:
        options = [word.upper() for word in request.commands[0][1:]]
        if options in ([], [b"ASYNC"], [b"SYNC"]):
            BatchedFlush(self.scatter_gather, request).flush_next_group()
        else:
            self.clients.deliver([request], [replies.error(syntax_error().text)])


def _lacks_log(group: GroupHandle) -> bool:
    """Return whether a group serves keys without a log. A frozen or closed group serves none."""
    return not (group.has_log or group.frozen or group.closed_reason)


def _may_have_siblings(group: GroupHandle) -> bool:
    return group.protocol.name == "quorum" and group.context.format >= WITH_SIBLING_CONTEXTS


class BatchedFlush:
    """One flush in progress. It empties one group after another, and its request counts as outstanding."""

    def __init__(self, scatter_gather: ScatterGather, request: ClientRequest) -> None:
        self.scatter_gather = scatter_gather
        self.router = scatter_gather.router
        self.clients = scatter_gather.clients
        self.request = request
        self._emptied: list[GroupHandle] = []
        self._remaining = deque(remaining_groups(self.router, request))
        """The groups that are not emptied yet. The first is the current one."""
        self._has_deleted = False
        """Whether some keys may already be gone, so that a later error cannot claim that nothing was done."""
        self._deletes_pages = False
        """Whether the current group is asked to delete each page, and to list only what is left of it."""

    def flush_next_group(self) -> None:
        """Start to empty the next group. If none is left, answer the client, or continue with the groups
        that have appeared meanwhile.
        """
        if not self._remaining:
            if set(remaining_groups(self.router, self.request)) <= set(self._emptied):
                self.clients.deliver([self.request], [resp.OK])
            else:
                self._restart()
        elif self._remaining[0].has_log:
            self._send(self.request.commands, partial(self._delete, b"0", []), pinned=True)
        else:
            group = self._remaining[0]
            self._deletes_pages = group.is_external and group.context.format >= WITH_FLUSH_PAGES
            self._scan(b"0")

    def _restart(self) -> None:
        """Dispatch the command again, because a group's keys are locked or have migrated."""
        retry_flush(self.clients, self.router, self.request, self._emptied)

    def _scan(self, cursor: bytes) -> None:
        group, scan = self._remaining[0], [b"SCAN", cursor, b"COUNT", b"%d" % BATCH_KEYS]
        if self._deletes_pages:
            scan = [b"FLUSHDB", PAGE, cursor]
        elif _may_have_siblings(group):
            scan += [b"TYPE", ANY_STORED]
        self._send([scan], self._on_page, pinned=True)

    def _on_page(self, replies: list[bytes]) -> None:
        """Delete those keys of a SCAN reply that the current group still owns."""
        if replies == [MUST_LIST]:
            self._deletes_pages = False
            self._scan(b"0")
            return
        self._has_deleted |= self._deletes_pages
        cursor, keys = parse_scan_page(replies[0])
        number = self._remaining[0].number
        deletions = [[b"DEL", key] for key in keys if self.router.still_owns(number, key)]
        self._delete(cursor, deletions, [])

    def _delete(self, cursor: bytes, deletions: list[list[bytes]], replies: list[bytes]) -> None:
        """Send the remaining deletions of a page, given the replies to the previous ones."""
        self._has_deleted |= bool(replies)
        if deletions:
            rest = partial(self._delete, cursor, deletions[MAX_CONTEXTS:])
            self._send(deletions[:MAX_CONTEXTS], rest, pinned=False)
        else:
            self._continue_at(cursor)

    def _continue_at(self, cursor: bytes) -> None:
        """Scan on from `cursor`, or go to the next group if the cursor is 0."""
        if cursor == b"0":
            self._emptied.append(self._remaining.popleft())
            self.flush_next_group()
        else:
            self._scan(cursor)

    def _send(self, commands: list[list[bytes]], done: Callable[[list[bytes]], None], pinned: bool) -> None:
        """Run commands in the next turn, and call `done` if all of them succeed. Commands that are `pinned`
        go to the current group, and the others are routed by their keys.
        """
        group = self._remaining[0]
        connection = self.scatter_gather.sub_request(self.request, group, commands, []).connection
        # The permission to flush includes listing and deleting.
        act_for_node(connection, group.guarantees.levels)
        if not pinned and _may_have_siblings(group):
            names = [context_id(group.keyspace_name, key) for _, key in commands]
            connection.session.cover_every_sibling(group.number, names)
        connection.select(self.router.database_of(group.number))
        if pinned:
            pin(connection, group.key)
        replies: list[bytes] = []

        def on_output() -> None:
            replies.extend(connection.take_output())
            if len(replies) < len(commands):
                return
            connection.close_internal()
            if MOVED in replies:
                self._restart()
            elif error := error_of([resp.OK, *replies] if self._has_deleted else replies, writes=True):
                self.clients.deliver([self.request], [error])
            else:
                done(replies)

        connection.divert_output(on_output)
        self.clients.defer(connection)
