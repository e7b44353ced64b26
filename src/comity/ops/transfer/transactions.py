"""MULTI, some commands and EXEC as one request, which is routed, fenced and repeated like a command."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

import redis

from comity.formats import phrases
from comity.ops.transfer.connection import BulkConnection, Command, is_error


class Transaction(list[bytes]):
    """Commands on one hash slot. Its own words are those of the command that executes them.

    Its reply is the list of their replies, or the error that prevented the transaction.
    """

    def __init__(self, queued: Sequence[Command], execute: Command = (b"EXEC",)) -> None:
        super().__init__(execute)
        self.queued = queued


def expanded(requests: Iterable[Command]) -> list[Command]:
    """Return the commands to send for some commands and transactions."""
    commands: list[Command] = []
    for each in requests:
        if isinstance(each, Transaction):
            commands += [(b"MULTI",), *each.queued]
        commands.append(each)
    return commands


def replies_to(requests: Sequence[Command], connection: BulkConnection) -> Iterator[Any]:
    """Yield one reply for each of the commands and transactions that were sent."""
    arriving = connection.receive(len(expanded(requests)))
    for each in requests:
        if not isinstance(each, Transaction):
            yield next(arriving)
            continue
        *queuing, reply = islice(arriving, len(each.queued) + 2)
        if is_error(reply) and (cause := str(reply).partition(phrases.DISCARDED)[2]):
            reply = redis.ResponseError(cause)
        yield next(filter(is_error, queuing), reply)


def results_of(reply: Any) -> list[Any]:
    """Return the replies within the reply to a transaction, or only its error."""
    return reply if isinstance(reply, list) else [reply]
