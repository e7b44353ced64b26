"""Runs a `FeedReader` as an iterator over pages, in a thread or in asyncio."""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import Any

from comity.changes.pages import Page
from comity.changes.reader import Command, FeedReader


class Changes(Iterator[Page]):
    """An endless iterator over the pages of a change feed, for one thread. It holds no connection between
    pages, and after an exception it continues from the last page that it returned.
    """

    def __init__(self, reader: FeedReader, execute: Callable[[list[Command]], Sequence[Any]]) -> None:
        self._reader, self._execute = reader, execute

    def __next__(self) -> Page:
        steps = self._reader.next_page()
        step = next(steps)
        while True:
            if isinstance(step, list):
                replies = self._execute(step)
            else:
                time.sleep(_with_jitter(step))
                replies = ()
            try:
                step = steps.send(replies)
            except StopIteration as end:
                page: Page = end.value
                return page


class AsyncChanges(AsyncIterator[Page]):
    """The asyncio version of `Changes`, for one task. Cancelling the wait for a page loses no change."""

    def __init__(
        self, reader: FeedReader, execute: Callable[[list[Command]], Awaitable[Sequence[Any]]]
    ) -> None:
        self._reader, self._execute = reader, execute

    async def __anext__(self) -> Page:
        steps = self._reader.next_page()
        step = next(steps)
        while True:
            if isinstance(step, list):
                replies = await self._execute(step)
            else:
                await asyncio.sleep(_with_jitter(step))
                replies = ()
            try:
                step = steps.send(replies)
            except StopIteration as end:
                page: Page = end.value
                return page


def _with_jitter(pause_s: float) -> float:
    return random.uniform(0.5, 1.0) * pause_s
