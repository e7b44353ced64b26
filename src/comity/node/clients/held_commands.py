"""Which connections can wait out an outage, and how their commands start again. `Outage` has the policy."""

from copy import copy

from comity.node.clients.connection import Checkpoint, Connection
from comity.node.clients.multi import Multi


def needs_outage_errors(connection: Connection) -> bool:
    """Return whether the sender is a node, the probe, comity's own client or tool, or soon resends."""
    return not connection.is_held_for_client and (
        connection.number < 0
        or connection.is_uncounted
        or connection.asks_for_errors
        or connection.has_short_deadline
    )


def can_outlast_outage(connection: Connection) -> bool:
    """Return whether a client still waits for the replies, and none needs a prompt error."""
    if connection.dependents is None:
        return not (
            needs_outage_errors(connection)
            or connection.closed
            or connection.closing
            or connection.input.half_closed
        )
    present = [each for each in connection.dependents() if not (each.closed or each.closing)]
    return bool(present) and all(can_outlast_outage(each) for each in present)


def set_checkpoint(connection: Connection) -> None:
    """Remember the command at the head of the queue, if all earlier ones are answered."""
    if not connection.outstanding:
        multi = None if connection.multi.commands is None else copy(connection.multi)
        connection.checkpoint = Checkpoint(connection.answered_commands, connection.queue[0], multi)


def set_exec_checkpoint(connection: Connection, command: list[bytes]) -> None:
    """Like `set_checkpoint`, for the EXEC that is outstanding after `skip_queueing`."""
    connection.checkpoint = Checkpoint(
        connection.answered_commands, command, Multi([*connection.executing_commands])
    )
    connection.is_plain = False


def first_unanswered(connection: Connection) -> list[bytes] | None:
    """Return the command whose reply is due, as the client sent it, or None if it has no checkpoint."""
    if (
        connection.checkpoint is None
        or connection.checkpoint.answered_commands != connection.answered_commands
    ):
        return None
    return connection.original_command or connection.checkpoint.command


def hold_commands(connection: Connection, commands: list[list[bytes]]) -> None:
    """Keep finished commands that had no effect for `release_held`, and undo what their failure did."""
    if connection.checkpoint and connection.checkpoint.multi and first_unanswered(connection):
        connection.multi = connection.checkpoint.multi
    connection.held_commands += commands
    connection.checkpoint = connection.reply_filter = None
    connection.executing_commands, connection.covered_reads, connection.is_plain = (), 0, False


def release_held(connection: Connection) -> None:
    """Return the held commands to the head of the queue."""
    assert not connection.outstanding, f"connection {connection.number} would retry out of order"
    commands, connection.held_commands, connection.has_waited = connection.held_commands, [], False
    connection.put_back(commands, sum([len(word) for args in commands for word in args]))
