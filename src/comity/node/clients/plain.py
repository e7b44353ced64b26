"""Plain connections: clients that send one command at a time and use no feature that affects it.

Their commands bypass `Connection.queue`, and their replies `Connection.output`. See `Connection.is_plain`.
"""

from collections.abc import Iterable, Sequence
from operator import attrgetter

from comity.node.clients.command_info import LOG, READ, CommandInfo
from comity.node.clients.connection import IDLE, MAX_JOINED_BYTES, Connection, Request

_connection = attrgetter("connection")


def become_plain(connection: Connection) -> bool:
    """Recompute and return `is_plain`. No command may be outstanding."""
    connection.is_plain, connection.runs_alone = connection.uses_no_features(), False
    return connection.is_plain


def expect_plain_reply(connection: Connection) -> None:
    """Become plain for the delivery of a reply, if nothing else is outstanding or depends on it."""
    if (
        connection.outstanding == 1
        and connection.uses_no_features()
        and not (connection.closed or connection.original_command or connection.requeued_count)
    ):
        connection.is_plain, connection.runs_alone = True, False


def skip_queue(connection: Connection, info: CommandInfo, now_ns: int, size: int) -> None:
    """Record a command of `size` bytes that runs alone, as if it had just left the queue."""
    connection.last_input_ns, connection.last_command, connection.has_waited = now_ns, info.label, False
    connection.received_bytes += size
    connection.queue_bytes, connection.is_plain, connection.runs_alone = size, False, True


def may_skip_queueing(connection: Connection) -> bool:
    """Return whether a transaction would be this idle client's only state. If so, it becomes plain."""
    multi = connection.multi
    # On the cluster port, the keys of queued commands must share a slot.
    if connection.outstanding or connection.on_cluster_port or multi.watches or multi.unconfirmed_watch:
        return False
    return connection.is_plain or become_plain(connection)


def skip_queueing(
    connection: Connection,
    commands: Sequence[tuple[CommandInfo, list[bytes]]],
    last: list[bytes],
    replies: bytes,
    now_ns: int,
    size: int,
) -> None:
    """Record a whole transaction of `size` bytes, just before its EXEC is submitted. The `replies` to
    MULTI and to the `commands` are sent with the next output.
    """
    connection.last_input_ns, connection.last_command, connection.has_waited = now_ns, "exec", False
    connection.received_bytes += size
    connection.answered_commands += 1 + len(commands)
    connection.output.append(replies)
    connection.executing_commands, connection.runs_alone = commands, True
    connection.multi.direct_exec = last


# -- the transitions of many connections, without a call for each


def begin_writes(requests: Iterable[Request], group_id: int) -> None:
    """Make each sender wait for its only command on a group's write path."""
    for connection in map(_connection, requests):
        connection.mode = LOG
        connection.group_id = group_id
        connection.outstanding = 1


def begin_reads(requests: Iterable[Request], group_id: int) -> None:
    """Make each sender wait for its only command in a group's next ReadIndex round."""
    for request in requests:
        connection = request.connection
        connection.mode = READ
        connection.group_id = group_id
        connection.outstanding = 1
        connection.pending_reads = request


def seal_reads(requests: Iterable[Request]) -> None:
    """Let no more reads join these, whose round starts. Reads that arrive from now on need a later one."""
    for connection in map(_connection, requests):
        connection.pending_reads = None


def answer_at_once(
    requests: Iterable[Request],
    replies: list[bytes],
    output: list[tuple[int, bytes]],
    due: list[Connection],
) -> None:
    """Answer single reads that were never outstanding. For `due`, see `Connection.schedule_flush`."""
    for connection, reply in zip(map(_connection, requests), replies, strict=True):
        if connection.is_plain and not connection.flush_scheduled:
            connection.answered_commands += 1
            connection.sent_bytes += len(reply)
            output.append((connection.number, reply))
        else:
            connection.add_replies([reply])
            connection.schedule_flush(due)


def answer_plain(request: Request, reply: bytes, output: list[tuple[int, bytes]]) -> bool:
    """Answer a request unless its connection is not plain or has other output pending."""
    connection = request.connection
    if not connection.is_plain or request.done or connection.flush_scheduled:
        return False
    request.done = True
    connection.outstanding = 0
    connection.mode = IDLE
    connection.answered_commands += 1
    connection.sent_bytes += len(reply)
    output.append((connection.number, reply))
    return True


def answer_plain_exec(request: Request, reply: bytes, output: list[tuple[int, bytes]]) -> bool:
    """Like `answer_plain`, after `skip_queueing`. An error in the reply may need rewording."""
    connection = request.connection
    if len(reply) > MAX_JOINED_BYTES or b"\r\n-" in reply:
        return False
    if not answer_plain(request, b"".join((*connection.output, reply)), output):
        return False
    connection.output, connection.runs_alone = [], False
    return True
