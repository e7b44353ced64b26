"""Batching: the calls that arrive while a pipeline is under way leave together as the next one."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

from comity.etcd import errors
from comity.etcd.connections import Word
from comity.etcd.wire.calls import CallError
from comity.formats.etcd_limits import MAX_REQUEST_BYTES
from comity.units import MIB

MAX_QUEUED_CALLS, MAX_QUEUED_BYTES = 10_000, 4 * MAX_REQUEST_BYTES
MAX_BATCH_BYTES = 2 * MIB
"""A batch takes no further command once it has this size."""

Words = tuple[Word, ...]
Convert = Callable[[Any], Any]
"""Turns a reply into the result of a call. It may raise `CallError`."""


class Outcome(NamedTuple):
    """The replies to the first commands of a pipeline, and the error of all others, if there are any."""

    replies: list[Any]
    failure: Callable[[], CallError] | None = None


class _Waiting(NamedTuple):
    words: Words
    size_bytes: int
    convert: Convert | None
    result: asyncio.Future[Any]


class Lane:
    """A bounded queue of commands that do not depend on each other.

    `send` executes a pipeline of up to `batch_calls` commands. Only a full batch starts beside another one,
    up to `max_pipelines`, because the nodes' work is per batch.
    """

    def __init__(
        self, send: Callable[[Sequence[Words]], Awaitable[Outcome]], batch_calls: int, max_pipelines: int
    ) -> None:
        self._send, self._batch_calls, self._max_pipelines = send, batch_calls, max_pipelines
        self._queue: deque[_Waiting] = deque()
        self._queued_bytes = 0
        self._senders: set[asyncio.Task[None]] = set()

    def submit(
        self, words: Words, convert: Convert | None = None, size_bytes: int = 0
    ) -> asyncio.Future[Any]:
        """Queue a command. It is not sent if its future is cancelled in time."""
        queue, senders = self._queue, self._senders
        result = asyncio.get_running_loop().create_future()
        if len(queue) >= MAX_QUEUED_CALLS or self._queued_bytes + size_bytes > MAX_QUEUED_BYTES:
            result.set_exception(errors.too_many_requests())
            return result
        queue.append(_Waiting(words, size_bytes, convert, result))
        self._queued_bytes += size_bytes
        if not senders or (len(queue) >= self._batch_calls and len(senders) < self._max_pipelines):
            senders.add(asyncio.create_task(self._send_all()))
        return result

    async def close(self) -> None:
        """Cancel all calls."""
        senders = list(self._senders)
        for each in (*senders, *(waiting.result for waiting in self._queue)):
            each.cancel()
        await asyncio.gather(*senders, return_exceptions=True)

    async def _send_all(self) -> None:
        batch: list[_Waiting] = []
        try:
            while self._is_needed() and (batch := self._take_batch()):
                replies, failure = await self._send([each.words for each in batch])
                for waiting, reply in zip(batch, replies, strict=False):
                    _answer(waiting, reply)
                if failure is not None:
                    _fail(batch[len(replies) :], failure)
                    while unsent := self._take_batch():  # Each batch would wait as long again.
                        _fail(unsent, errors.no_leader)
        finally:
            self._senders.discard(asyncio.current_task())
            _fail(batch, errors.timed_out)

    def _is_needed(self) -> bool:
        return len(self._senders) == 1 or len(self._queue) >= self._batch_calls

    def _take_batch(self) -> list[_Waiting]:
        queue, size_bytes = self._queue, 0
        batch: list[_Waiting] = []
        while queue and len(batch) < self._batch_calls and size_bytes < MAX_BATCH_BYTES:
            waiting = queue.popleft()
            self._queued_bytes -= waiting.size_bytes
            if not waiting.result.done():
                batch.append(waiting)
                size_bytes += waiting.size_bytes
        return batch


def _answer(waiting: _Waiting, reply: Any) -> None:
    result, convert = waiting.result, waiting.convert
    if result.done():
        return
    if isinstance(reply, Exception):
        result.set_exception(errors.translate(reply))
        return
    try:
        result.set_result(reply if convert is None else convert(reply))
    except Exception as error:  # noqa: BLE001  # It belongs to this call, and not to the batch.
        result.set_exception(error)


def _fail(batch: Sequence[_Waiting], failure: Callable[[], CallError]) -> None:
    for waiting in batch:
        if not waiting.result.done():
            waiting.result.set_exception(failure())
