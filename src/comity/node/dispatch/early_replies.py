"""The replies that are ready before those of earlier commands, after a parallel pipeline has stopped.

The unanswered commands of such a pipeline return to their client's queue, and wait there like any others. One
that a faster shard has already executed returns as a stand-in that carries its reply.
"""

from comity.node.clients.command_info import CommandInfo
from comity.node.clients.connection import Connection


class ExecutedCommand(list[bytes]):
    """The stand-in for an executed command. Its only word names no command, so nothing can run it again."""

    def __init__(self, info: CommandInfo, args: list[bytes], reply: bytes) -> None:
        super().__init__([b""])
        self.info, self.args, self.reply = info, args, reply


class EarlyReplies:
    """Puts stand-ins into the queues of clients, and counts their memory."""

    def __init__(self) -> None:
        self._bytes: dict[int, int] = {}

    def held_bytes(self, number: int) -> int:
        """Return the size of the replies in a connection's queue."""
        return self._bytes.get(number, 0)

    def keep(self, connection: Connection, executed: dict[int, ExecutedCommand]) -> None:
        """Replace the commands at these positions of a queue, unless that was discarded."""
        if executed and connection.queue:
            commands = connection.take_many(max(executed) + 1)
            size = 0 if connection.queue else connection.queue_bytes
            connection.put_back([executed.get(at, args) for at, args in enumerate(commands)], size)
            self._count(connection, sum([len(each.reply) for each in executed.values()]))
            connection.call_on_close(self._forget)

    def take(self, connection: Connection, commands: list[list[bytes]]) -> dict[int, bytes]:
        """Restore the dequeued `commands` that are stand-ins, and return their replies by position."""
        replies: dict[int, bytes] = {}
        if connection.number in self._bytes:
            for at, args in enumerate(commands):
                if isinstance(args, ExecutedCommand):
                    commands[at], replies[at] = args.args, args.reply
            self._count(connection, -sum(map(len, replies.values())))
        return replies

    def _count(self, connection: Connection, change: int) -> None:
        if total := self._bytes.pop(connection.number, 0) + change:
            self._bytes[connection.number] = total

    def _forget(self, connection: Connection) -> None:
        self._bytes.pop(connection.number, None)
