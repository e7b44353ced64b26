"""Sends the pooled reads of all shards on one set of replicas to one of those nodes, in one message.

Such a *batched read* is tried once. Reads have no effect, so those that are declined or not answered soon
return to their pools. They then travel as ordinary proxied requests, which handle all failures.
"""

from collections.abc import Callable

import msgspec

from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.batched_read import (
    KIND_BATCHED_READ,
    BatchedReadReplies,
    BatchedReadRequest,
    GroupReads,
)

PartCallback = Callable[[list[bytes], bytes], bool]
"""Takes a part's replies, if any, and its session token. Returns False if the reads must be sent again."""


class BatchedRead(msgspec.Struct, eq=False):
    """The reads that leave together."""

    room: int
    """The number of commands that may still join."""
    target: int = 0
    parts: list[GroupReads] = []
    callbacks: list[PartCallback] = []
    name: tuple[int, int] = (0, 0)

    def add(self, part: GroupReads, done: PartCallback) -> None:
        """Include the reads of one group."""
        self.room -= len(part.commands)
        self.parts.append(part)
        self.callbacks.append(done)

    def send(self, context: NodeContext) -> None:
        """Name the request and send it to `target`."""
        self.name = context.incarnation, context.next_request_id()
        context.send(
            self.target, 0, KIND_BATCHED_READ, messages.encode(BatchedReadRequest(self.name, self.parts))
        )

    def finish(self, answer: BatchedReadReplies | None) -> bool:
        """Pass on the outcome of each part, and return whether none must be sent again."""
        replies, tokens = (answer.replies, answer.tokens) if answer else ({}, {})
        is_complete = True
        for at, done in enumerate(self.callbacks):
            is_complete &= done(replies.get(at, []), tokens.get(self.parts[at].group, b""))
        return is_complete
