"""Returns unexecuted commands to their queue, from where they are checked and routed again."""

from collections.abc import Collection, Sequence
from typing import Protocol

from comity.node.clients.command_info import READ
from comity.node.clients.connection import NO_GROUP, Connection
from comity.node.clients.outage import Outage
from comity.node.clients.output_room import OutputRoom
from comity.node.clients.pacing import Pacing
from comity.node.clients.parked import ParkedClients
from comity.node.clients.request import ClientRequest
from comity.node.runtime.errors import HELD, INDETERMINATE, MOVED, NO_QUORUM


class Clients(Protocol):
    """What the end of a request needs of `ClientManager`."""

    connections: dict[int, Connection]
    connections_to_flush: list[Connection]
    outage: Outage
    output_room: OutputRoom
    pacing: Pacing
    read_bytes: int
    cover_epoch: int
    parked: ParkedClients
    resumable: dict[int, Connection]

    def answer(self, connection: Connection, reply: bytes) -> None:
        """Reply to a command that is not outstanding."""

    def deliver(self, requests: Sequence[ClientRequest], replies: list[bytes]) -> None:
        """Reply to outstanding requests."""

    def deliver_error(self, requests: Sequence[ClientRequest], error: bytes) -> None:
        """Reply to all their commands with one error."""

    def defer(self, connection: Connection) -> None:
        """Suspend a connection until the next turn."""

    def on_answered(self, connection: Connection) -> None:
        """Schedule a connection's output, and let it continue."""


class Requeueing:
    """Ends requests without a reply. `ClientManager` offers these methods as its own."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients

    def requeue(self, requests: Sequence[ClientRequest], first: bool = False) -> None:
        """Requeue unexecuted requests whose keys may have moved to another group, so that they are routed
        again.

        Requests with a `finish` callback and those proxied from another node get an error instead, so that
        their sender retries. For `first`, see `requeue_commands`.
        """
        commands: dict[int, list[list[bytes]]] = {}
        connections: dict[int, Connection] = {}
        for request in requests:
            if request.done:
                continue
            if request.finish is not None:
                self._clients.deliver([request], [HELD] * request.count)
                continue
            connection = request.connection
            if connection.proxied_group != NO_GROUP:
                connection.return_to_sender()
                # Otherwise the dispatcher answers, after the replies to the earlier commands.
                if connection.outstanding == request.count:
                    self._clients.deliver([request], [MOVED] * request.count)
                    continue
            request.done = True
            if id(connection) not in connections:
                self._clients.parked.keep_deadline(request)
            connections[id(connection)] = connection
            commands.setdefault(id(connection), []).extend(request.commands)
        for key, connection in connections.items():
            self.requeue_commands(connection, commands[key], first=first)

    def take_back(self, requests: Sequence[ClientRequest]) -> None:
        """Take back unsent requests that `Outage` covers, which must be the last ones of their senders. They
        are held, or wait in the queue for the outcome of the earlier ones.
        """
        by_sender: dict[Connection, list[ClientRequest]] = {}
        for request in requests:
            by_sender.setdefault(request.connection, []).append(request)
        for connection, own in by_sender.items():
            follows_others = connection.outstanding > sum(request.count for request in own)
            if follows_others and not self._clients.outage.has_lost_client(own[0]):
                connection.bar_pipelining()
                self.requeue(own)
            else:
                self._clients.deliver_error(own, NO_QUORUM)

    def requeue_commands(
        self, connection: Connection, commands: list[list[bytes]], first: bool = False, park: bool = False
    ) -> None:
        """Return outstanding commands to the head of their connection's queue.

        With `first`, they stay ahead of commands that are requeued later. With `park`, the connection waits
        in `ParkedClients` instead of retrying immediately.
        """
        connection.finish(len(commands))
        self._requeue(connection, commands, first, park)

    def requeue_rest(self, request: ClientRequest, commands: list[list[bytes]], park: bool = False) -> None:
        """Call `requeue_commands` for the last commands of a request that has begun."""
        self._clients.parked.keep_deadline(request)
        self.requeue_commands(request.connection, commands, park=park)

    def requeue_parts(self, connection: Connection, parts: list[list[bytes]]) -> None:
        """Replace a command that was dispatched but is not yet outstanding. The parts count as that call."""
        self._requeue(connection, parts)

    def requeue_maybe_executed(self, request: ClientRequest, commands: list[list[bytes]]) -> None:
        """Requeue and park commands of a request that may have taken effect, and are safe to repeat. If they
        are then rejected, the client gets INDETERMINATE.
        """
        connection = request.connection
        if connection.original_command is not None:  # Its retry would not be recognized.
            self._clients.deliver_error([request], INDETERMINATE)
            return
        connection.mark_maybe_executed(commands)
        self.requeue_rest(request, commands, park=True)

    def park(self, connection: Connection, args: list[bytes]) -> None:
        """Requeue a command that was dispatched but is not yet outstanding, and park its connection."""
        self._requeue(connection, [args], park=True)

    def shorten(self, request: ClientRequest, count: int) -> None:
        """Cut a request that has not begun to `count` commands. The rest waits for all earlier replies."""
        if rest := request.commands[count:]:
            size = sum([len(word) for args in rest for word in args])
            request.commands, request.count = request.commands[:count], count
            request.size = max(0, request.size - size)
            request.connection.enqueue((), size)
            request.bar_pipelining()
            self._requeue(request.connection, rest)

    def _requeue(
        self, connection: Connection, commands: list[list[bytes]], first: bool = False, park: bool = False
    ) -> None:
        if connection.pace.commands:
            self._clients.pacing.release(connection)
        connection.requeue(commands, first)
        self._clients.on_answered(connection)
        if park and connection.queue:
            self._clients.resumable.pop(connection.number, None)
            self._clients.parked.park(connection)

    def fail_uncertain_commands(self, databases: Collection[int]) -> None:
        """Answer as indeterminate the requeued commands in these databases that another node may have
        executed. After a swap they would go to a group that cannot recognize them as duplicates.
        """
        for connection in self._clients.connections.values():
            if connection.maybe_executed and connection.database in databases and not connection.outstanding:
                while connection.queue and connection.may_have_executed(connection.queue[0]):
                    args, flush = connection.queue[0], connection.partial_flush
                    if flush is not None and flush[0] is args and args[0].upper() == b"FLUSHALL":
                        break  # It covers the same groups as before, and knows which it has emptied.
                    connection.take()
                    self._clients.answer(connection, INDETERMINATE)

    # -- reads that lack time or room

    def requeue_reads(self, request: ClientRequest, commands: list[list[bytes]]) -> None:
        """Requeue outstanding reads that were not executed, for a later turn."""
        if commands:
            request.connection.finish(len(commands))
            self.defer_reads(request.connection, commands)

    def defer_reads(self, connection: Connection, commands: list[list[bytes]]) -> None:
        """Return unexecuted reads to the head of the queue, and suspend the connection until the
        next turn.
        """
        if connection.closed or connection.closing:
            if not connection.outstanding:
                connection.schedule_flush(self._clients.connections_to_flush)
            return
        connection.requeue_reads(commands, self._clients.cover_epoch)
        self._clients.defer(connection)

    def may_wait_for_room(self, request: ClientRequest) -> bool:
        """Return whether a request has a client's only unanswered commands, and these can run again."""
        connection = request.connection
        return (
            request.mode == request.info.kind == READ
            and request.finish is None
            and not request.done
            and request.is_alone
            and connection.number in self._clients.connections
            and not connection.closing
        )

    def wait_for_room(
        self, connection: Connection, commands: list[list[bytes]], replies: list[bytes]
    ) -> bool:
        """Requeue a client's only unanswered reads and return True, if their replies have no room."""
        size, number = sum(map(len, replies)), connection.number
        if (
            number not in self._clients.connections
            or connection.closing
            or self._clients.output_room.admits(number, size)
        ):
            return False
        self._clients.read_bytes += size
        self.repeat_with_room(connection, commands, size)
        return True

    def repeat_with_room(self, connection: Connection, commands: list[list[bytes]], reply_bytes: int) -> None:
        """Requeue a client's only unanswered reads, until there is room for replies of this size."""
        connection.finish(connection.outstanding)
        self._requeue(connection, commands)
        self._clients.output_room.wait(connection, reply_bytes)
