"""Executes the batched reads that other nodes send; see `comity.node.groups.batched_reads`.

The reads share confirmations with those of this node's clients. A part that would have to wait, that fails or
that has large replies is declined.
"""

from functools import partial

import msgspec

from comity.node.clients.command_info import READ
from comity.node.clients.command_stats import has_error
from comity.node.clients.request import ClientRequest
from comity.node.clients.session import Session
from comity.node.dispatch.direct import DirectDispatch
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import new_session
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.batched_read import (
    KIND_BATCHED_READ_REPLIES,
    BatchedReadReplies,
    BatchedReadRequest,
    GroupReads,
)
from comity.replica import LINEARIZABLE

MAX_REPLY_BYTES = 256 << 10
"""The limit on all replies to one batched read."""


class _Progress(msgspec.Struct):
    peer: int
    name: tuple[int, int]
    unanswered_parts: int
    room_bytes: int
    session: Session
    replies: dict[int, list[bytes]] = {}


class BatchedReadServer:
    """The server side of batched reads."""

    def __init__(self, direct: DirectDispatch) -> None:
        self._direct, self._context, self._router = direct, direct.context, direct.router

    def on_request(self, peer: int, _: int, body: bytes | memoryview) -> None:
        """Start the reads of a `BatchedReadRequest`, and respond when all parts are answered or declined."""
        message, context = messages.decode(BatchedReadRequest, body), self._context
        room_bytes = min(MAX_REPLY_BYTES, context.bounds.frame_bytes)
        progress = _Progress(peer, message.name, len(message.parts), room_bytes, Session(LINEARIZABLE))
        progress.session.mark_shared()
        for at, part in enumerate(message.parts):
            if not self._submit(progress, at, part):
                self._count_part(progress)

    def _submit(self, progress: _Progress, at: int, part: GroupReads) -> bool:
        context, router, commands = self._context, self._router, part.commands
        group = router.replicas.get(part.group)
        if (
            group is None
            or router.serving_handle(part.group) is not group
            or part.swap_epoch != group.swap_epoch
            or not group.has_log
            or group.is_lagging
            or not group.leader
            or part.group in router.restoring
            or context.has_slow_disk
        ):
            return False
        connection = new_session(
            context, part.protocol, None, progress.session, database=router.database_of(part.group)
        )
        info = self._direct.admit_proxied(connection, group, commands)
        if info is None or info.kind != READ:
            return False
        done = partial(self._on_replies, progress, at, group)
        request = ClientRequest(
            connection, group, info, READ, LINEARIZABLE, commands, context.now_ns, 0, len(commands), done
        )
        self._direct.submit_admitted(request)
        return True

    def _on_replies(self, progress: _Progress, at: int, group: GroupHandle, replies: list[bytes]) -> None:
        if (size := sum(map(len, replies))) <= progress.room_bytes and not has_error(replies):
            progress.room_bytes -= size
            progress.replies[at] = replies
            group.advance_session(progress.session)
        self._count_part(progress)

    def _count_part(self, progress: _Progress) -> None:
        progress.unanswered_parts -= 1
        if not progress.unanswered_parts:
            answer = BatchedReadReplies(progress.name, progress.replies, progress.session.tokens)
            self._context.send(progress.peer, 0, KIND_BATCHED_READ_REPLIES, messages.encode(answer))
